apiVersion: v1
kind: Service
metadata:
  name: {{ include "sinew.name" . }}
  {{- include "sinew.metadata" . | nindent 2 }}
  annotations: {{ toJson ((.Values.service).annotations | default dict) }}
spec:
  {{- with (.Values.service).type }}
  type: {{ . }}
  {{- end }}
  selector: {{- include "sinew.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "sinew.name" . }}-peers
  {{- include "sinew.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other before they can be ready.
  publishNotReadyAddresses: true
  selector: {{- include "sinew.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
{{- if (.Values.restore).from }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "sinew.name" . }}-restore
  {{- include "sinew.metadata" . | nindent 2 }}
spec:
  # The backup is not ready until the cluster is restored.
  publishNotReadyAddresses: true
  selector:
    {{- include "sinew.releaseSelector" . | nindent 4 }}
    app.kubernetes.io/component: backup
  ports:
    - {name: peer, port: 2380, targetPort: peer}
{{- end }}
