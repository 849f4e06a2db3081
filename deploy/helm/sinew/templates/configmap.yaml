{{- $name := include "sinew.name" . }}
{{- $nodes := list }}
{{- range until (int .Values.replicas) }}
  {{- $pod := printf "%s-%d" $name . }}
  {{- $nodes = append $nodes (printf "%s=%s:2380" $pod (include "sinew.url" (list $ $pod))) }}
{{- end -}}
# This list is not in the pod template, so that changing the number of replicas restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  {{- include "sinew.metadata" . | nindent 2 }}
data:
  nodes: {{ join "," $nodes | quote }}
