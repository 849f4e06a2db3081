apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "sinew.name" . }}
  {{- include "sinew.metadata" . | nindent 2 }}
spec:
  # However many nodes there are, any two may hold the majority of a partition.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "sinew.selector" . | nindent 6 }}
