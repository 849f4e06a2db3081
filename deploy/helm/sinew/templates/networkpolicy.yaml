{{- if .Values.networkPolicy -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "sinew.name" . }}
  {{- include "sinew.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "sinew.releaseSelector" . | nindent 6 }}
    matchExpressions:
      - key: app.kubernetes.io/component
        operator: In
        values: [node{{ if (.Values.restore).from }}, backup{{ end }}]
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2381}]
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {{- include "sinew.selector" . | nindent 14 }}
{{- end }}
