{{- if .Values.backup.enabled }}
{{- $name := include "sinew.name" . }}
{{- $backup := .Values.backup }}
{{- $hasVolume := not (hasPrefix "s3://" ($backup.url | default "")) -}}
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
    metadata:
      labels:
        {{- include "sinew.releaseSelector" . | nindent 8 }}
        app.kubernetes.io/component: backup
    spec:
      {{- include "sinew.pod" . | nindent 6 }}
      containers:
        - name: backup
          {{- include "sinew.container" . | nindent 10 }}
          {{- if $backup.url }}
          args:
            {{- $args := list "backup" "run" $backup.url (printf "--listen-metrics-urls=http://%s:2381" .Values.listenAddress) }}
            {{- toYaml (concat $args ($backup.extraArgs | default list)) | nindent 12 }}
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
            {{- end }}
          resources: {{- toYaml $backup.resources | nindent 12 }}
          volumeMounts:
            {{- if $hasVolume }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- include "sinew.volumeMounts" . | nindent 12 }}
      volumes:
        {{- if $hasVolume }}
        - name: backups
          persistentVolumeClaim:
            claimName: {{ $backup.existingClaim | default (printf "%s-backup" $name) | quote }}
        {{- end }}
        {{- include "sinew.volumes" . | nindent 8 }}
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
