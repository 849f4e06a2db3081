{{- $restore := .Values.restore | default dict }}
{{- if or .Values.backup.enabled $restore.from }}
{{- $name := include "sinew.name" . }}
{{- $backup := .Values.backup }}
{{- $writesVolume := and $backup.enabled (not (hasPrefix "s3://" ($backup.url | default ""))) }}
{{- $hasVolume := or $writesVolume (hasPrefix "/backups" ($restore.from | default "")) -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  {{- include "sinew.metadata" . | nindent 2 }}
spec:
  replicas: 1
  # Only one pod can mount the volume.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "sinew.releaseSelector" . | nindent 6 }}
      app.kubernetes.io/component: backup
  template:
    metadata: {{- include "sinew.podMetadata" (list . "backup" $backup) | nindent 6 }}
    spec:
      {{- include "sinew.pod" . | nindent 6 }}
      containers:
        {{- if $backup.enabled }}
        - name: backup
          {{- include "sinew.container" . | nindent 10 }}
          {{- if .Values.maintenance }}
          command: [tini, --, sleep, infinity]
          {{- else if $backup.url }}
          # The command exits if the cluster is down at its start, or is another one. The container must keep running
          # then, because it may be the only way to reach the archive. The probe shows the failure.
          command: [tini, -g, --, sh, -c, 'trap exit TERM; until sinew "$@"; do sleep 10; done', sh]
          args:
            - backup
            - run
            - {{ quote $backup.url }}
            - --listen-metrics-urls=http://{{ .Values.listenAddress }}:2381
            {{- if $restore.from }}
            - --receipt=/tmp/receipt
            {{- end }}
            {{- range $backup.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: metrics, containerPort: 2381}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          {{- else }}
          args: [snapshot, save, /backups, --every={{ $backup.intervalMinutes }}m, --keep={{ $backup.keep }}]
          # The command continues after a failure, so this is what makes one visible.
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                - find /backups -maxdepth 1 -name 'sinew-*.snap' -mmin -{{ mul 2 $backup.intervalMinutes }} | grep -q .
            timeoutSeconds: 5
          {{- end }}
          {{- with $backup.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            {{- include "sinew.clientEnv" (list . (include "sinew.endpoints" .)) | nindent 12 }}
            {{- with $backup.credentialsSecret }}
            - name: SINEW_USER
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: username}
            - name: SINEW_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: password}
            {{- else }}
            {{- include "sinew.rootEnv" . | nindent 12 }}
            {{- end }}
          resources: {{- toYaml $backup.resources | nindent 12 }}
          volumeMounts:
            {{- if $hasVolume }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- include "sinew.volumeMounts" (list . $backup) | nindent 12 }}
        {{- end }}
        {{- if $restore.from }}
        - name: restore
          {{- include "sinew.container" . | nindent 10 }}
          {{- $time := $restore.toTime | default "" }}
          {{- $revision := int64 $restore.toRevision }}
          args:
            - backup
            - serve
            - {{ quote $restore.from }}
            {{- with $time }}
            - {{ printf "--to-time=%s" . | quote }}
            {{- end }}
            {{- with $revision }}
            - --to-revision={{ . }}
            {{- end }}
            - --receipt=/tmp/receipt
            # Archives remember this ID, so the same values must always yield the same one.
            - --restore-id={{ printf "%s/%d/%d" $time $revision (int64 $restore.id) | sha256sum | trunc 16 }}
            {{- include "sinew.peerArgs" . | nindent 12 }}
          ports:
            - {name: peer, containerPort: 2380}
          env: {{- include "sinew.joinTokenEnv" . | nindent 12 }}
          {{- with $backup.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources: {{- toYaml $backup.resources | nindent 12 }}
          volumeMounts:
            {{- if $hasVolume }}
            - {name: backups, mountPath: /backups, readOnly: true}
            {{- end }}
            {{- include "sinew.volumeMounts" (list . $backup) | nindent 12 }}
            {{- include "sinew.peerVolumeMount" . | nindent 12 }}
        {{- end }}
      volumes:
        {{- if $restore.from }}{{ include "sinew.peerVolume" . | nindent 8 }}{{ end }}
        {{- if $hasVolume }}
        - name: backups
          persistentVolumeClaim:
            claimName: {{ $backup.existingClaim | default (printf "%s-backup" $name) | quote }}
        {{- end }}
        {{- include "sinew.volumes" (list . $backup) | nindent 8 }}
{{- if and $hasVolume (not $backup.existingClaim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backup
  {{- include "sinew.metadata" . | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec: {{- include "sinew.claim" $backup.storage | nindent 2 }}
{{- end }}
{{- end }}
