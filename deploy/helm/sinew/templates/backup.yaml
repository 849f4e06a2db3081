{{- if .Values.backup.enabled }}
{{- $name := include "sinew.name" . }}
{{- $backup := .Values.backup }}
{{- /* These three pods exist at every size. */}}
{{- $endpoints := list }}
{{- range until 3 }}
  {{- $endpoints = append $endpoints (printf "%s:2379" (include "sinew.url" (list $ (printf "%s-%d" $name .)))) }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  {{- include "sinew.metadata" . | nindent 2 }}
spec:
  replicas: 1
  # Only one process may write to the directory.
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
          args: [snapshot, save, /backups, --every={{ $backup.intervalMinutes }}m, --keep={{ $backup.keep }}]
          # The command continues after a failure, so this is what makes one visible.
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                - find /backups -maxdepth 1 -name 'sinew-*.snap' -mmin -{{ mul 2 $backup.intervalMinutes }} | grep -q .
            timeoutSeconds: 5
          env:
            {{- include "sinew.clientEnv" (list . (join "," $endpoints)) | nindent 12 }}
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
            - {name: backups, mountPath: /backups}
            {{- include "sinew.volumeMounts" . | nindent 12 }}
      volumes:
        - name: backups
          persistentVolumeClaim:
            claimName: {{ $backup.existingClaim | default (printf "%s-backup" $name) | quote }}
        {{- include "sinew.volumes" . | nindent 8 }}
{{- if not $backup.existingClaim }}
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
