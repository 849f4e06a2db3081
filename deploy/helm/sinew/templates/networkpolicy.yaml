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
    - ports: [{port: 2379}]
    {{- /* Metrics there have the names of queues, limits and archives. No policy blocks the kubelet's probes. */}}
    {{- with .Values.metricsFrom }}
    - ports: [{port: 2381}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {{- include "sinew.selector" . | nindent 14 }}
{{- end }}
