{{- include "sinew.check" . }}
{{- $name := include "sinew.name" . }}
{{- $url := include "sinew.url" (list . "$(POD_NAME)") }}
{{- $hasPassword := (.Values.auth).rootPasswordSecret }}
{{- $listen := printf "%s://%s" (include "sinew.scheme" .) .Values.listenAddress -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "sinew.metadata" . | nindent 2 }}
  annotations:
    sinew/pod-url: {{ include "sinew.url" (list . "POD") | quote }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No pod is ready without a majority, so none may wait for its predecessor.
  podManagementPolicy: Parallel
  # A ready node may still be catching up with its partitions.
  minReadySeconds: 10
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: 0}
  selector:
    matchLabels: {{- include "sinew.selector" . | nindent 6 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {{- include "sinew.claim" .Values.storage | nindent 8 }}
  template:
    metadata: {{- include "sinew.podMetadata" (list . "node" .Values) | nindent 6 }}
    spec:
      {{- include "sinew.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 60
      {{- $selector := dict "matchLabels" (include "sinew.selector" . | fromYaml) }}
      affinity:
        {{- with .Values.affinity }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- if not (hasKey (.Values.affinity | default dict) "podAntiAffinity") }}
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- toYaml (list $term) | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
          {{- end }}
        {{- end }}
      {{- if .Values.zones.enabled }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.zones.whenUnsatisfiable }}
          labelSelector: {{- toYaml $selector | nindent 12 }}
      {{- end }}
      containers:
        - name: sinew
          {{- include "sinew.container" . | nindent 10 }}
          {{- if .Values.maintenance }}
          command: [tini, --, sleep, infinity]
          {{- else }}
          args:
            - serve
            - --name=$(POD_NAME)
            - --instance-id=$(POD_UID)
            # Not the mount point itself, because the directory of a removed node is renamed.
            - --data-dir=/var/lib/sinew/data
            - --initial-cluster-state=auto
            - --initial-cluster=$(NODES)
            - --partitions={{ .Values.partitions }}
            - --replication-factor={{ .Values.replicationFactor }}
            - --listen-client-urls={{ $listen }}:2379
            {{- include "sinew.peerArgs" . | nindent 12 }}
            # Probes cannot present a certificate. This port serves no keys.
            - --listen-metrics-urls=http://{{ .Values.listenAddress }}:2381
            - --advertise-client-urls={{ $url }}:2379
            - --initial-advertise-peer-urls={{ $url }}:2380
            {{- if include "sinew.tlsSecret" . }}
            - --cert-file=/etc/sinew/tls/tls.crt
            - --key-file=/etc/sinew/tls/tls.key
            {{- end }}
            {{- if .Values.tls.clientCertAuth }}
            - --client-cert-auth
            - --trusted-ca-file=/etc/sinew/tls/ca.crt
            {{- end }}
            {{- with include "sinew.quota" . }}
            - --quota-backend-bytes={{ . }}
            {{- end }}
            {{- with .Values.autoCompactionRetention }}
            - --auto-compaction-retention={{ . }}
            {{- end }}
            {{- if (.Values.restore).from }}
            - --restore-from={{ include "sinew.scheme" . }}://{{ $name }}-restore:2380
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          # The Service sends new connections to a terminating pod until every machine has updated its rules.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          startupProbe:
            {{- if $hasPassword }}
            # A pod is not ready before this succeeds, so the Service never leads to a node without authentication.
            exec: {command: [sinew, auth, init]}
            timeoutSeconds: 30
            {{- else }}
            # A node without data opens this port only once it has a cluster.
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            {{- end }}
            periodSeconds: 2
            # 15 minutes, or a day if the start includes a restore or needs a majority.
            failureThreshold: {{ if or (.Values.restore).from $hasPassword }}43200{{ else }}450{{ end }}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_UID
              valueFrom:
                fieldRef: {fieldPath: metadata.uid}
            - name: NODES
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: nodes}
            {{- include "sinew.joinTokenEnv" . | nindent 12 }}
            {{- if .Values.zones.enabled }}
            - name: SINEW_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            {{- end }}
            {{- if .Values.maintenance }}
            - name: RESTORE_FLAGS
              value: >-
                --name=$(POD_NAME) --data-dir=/var/lib/sinew/data --initial-cluster=$(NODES)
                --replication-factor={{ .Values.replicationFactor }}
            {{- end }}
            {{- include "sinew.clientEnv" (list . (printf "%s:2379" $url)) | nindent 12 }}
            {{- if $hasPassword }}
            - name: ROOT_PASSWORD
              valueFrom: {{- include "sinew.rootPassword" . | nindent 16 }}
            - {name: SINEW_USER, value: "root:$(ROOT_PASSWORD)"}
            # A pod has an address before it is ready. Only the startup probe may use it without authentication.
            - {name: SINEW_REQUIRE_AUTH, value: "true"}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/sinew}
            {{- include "sinew.volumeMounts" (list . .Values) | nindent 12 }}
            {{- include "sinew.peerVolumeMount" . | nindent 12 }}
      volumes:
        {{- include "sinew.volumes" (list . .Values) | nindent 8 }}
        {{- include "sinew.peerVolume" . | nindent 8 }}
