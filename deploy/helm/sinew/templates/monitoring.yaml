{{- $name := include "sinew.name" . }}
{{- $job := printf "%s/%s" .Release.Namespace $name }}
{{- if (.Values.podMonitor).enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  {{- include "sinew.metadataWith" (list . .Values.podMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "sinew.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      {{- with .Values.podMonitor.interval }}
      interval: {{ quote . }}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
        # Unlike its address, a pod's name survives a restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if (.Values.prometheusRule).enabled }}
{{- /* Without the restriction, the rules would also fire for other releases, and for etcd. */}}
{{- $up := printf "up{job=%q}" (.Values.prometheusRule.job | default $job) }}
{{- $spec := .Files.Get "files/sinew.rules.yaml" | fromYaml }}
{{- range $spec.groups }}
  {{- range .rules }}
    {{- $_ := set . "expr" (printf "(%s) and on (job) %s" (replace `up{job=~".*sinew.*"}` $up .expr) $up) }}
  {{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- include "sinew.metadataWith" (list . .Values.prometheusRule.labels) | nindent 2 }}
spec: {{- toYaml $spec | nindent 2 }}
{{- end }}
