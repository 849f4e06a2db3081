{{- if .Values.tls.issuerRef }}
{{- $name := include "sinew.name" . -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  {{- include "sinew.metadata" . | nindent 2 }}
spec:
  secretName: {{ quote .Values.tls.secretName }}
  issuerRef: {{- toYaml .Values.tls.issuerRef | nindent 4 }}
  commonName: {{ $name }}
  usages: [digital signature, key encipherment, server auth, client auth]
  dnsNames: {{- include "sinew.hosts" . | nindent 4 }}
{{- end }}
