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
  # It describes the volumes, so it outlives the release as they do.
  annotations:
    helm.sh/resource-policy: keep
    sinew/pod-url: {{ (include "sinew.existingVolumes" . | fromJson).url | quote }}
data:
  nodes: {{ join "," $nodes | quote }}
