{{- $standby := .Values.standby | default dict }}
{{- if and $standby.from (not .Values.maintenance) -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "sinew.name" . }}-migrate
  {{- include "sinew.metadata" . | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      {{- include "sinew.releaseSelector" . | nindent 6 }}
      app.kubernetes.io/component: migrate
  template:
    metadata: {{- include "sinew.podMetadata" (list . "migrate" $standby) | nindent 6 }}
    spec:
      {{- include "sinew.pod" . | nindent 6 }}
      containers:
        - name: migrate
          {{- include "sinew.container" . | nindent 10 }}
          args: [migrate, {{ printf "--from=%s" $standby.from | quote }}]
          {{- with $standby.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            {{- include "sinew.clientEnv" (list . (include "sinew.endpoints" .)) | nindent 12 }}
            {{- include "sinew.rootEnv" . | nindent 12 }}
            {{- if $standby.tlsSecret }}
            - {name: SINEW_FROM_CACERT, value: /etc/sinew/source/ca.crt}
            - {name: SINEW_FROM_CERT, value: /etc/sinew/source/tls.crt}
            - {name: SINEW_FROM_KEY, value: /etc/sinew/source/tls.key}
            {{- end }}
          resources: {{- toYaml ($standby.resources | default dict) | nindent 12 }}
          volumeMounts:
            {{- if $standby.tlsSecret }}
            - {name: source, mountPath: /etc/sinew/source, readOnly: true}
            {{- end }}
            {{- include "sinew.volumeMounts" (list . $standby) | nindent 12 }}
      volumes:
        {{- with $standby.tlsSecret }}
        - name: source
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- include "sinew.volumes" (list . $standby) | nindent 8 }}
{{- end }}
