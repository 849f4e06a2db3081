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
{{- $up := printf "up{job=%q}" (.Values.prometheusRule.job | default $job) }}
{{- /*
A pod that has never started leaves no series, so only the chart knows that it is missing. A backup or a standby has 15
minutes for its first report. The value 0 selects the alert's summary for that case.
*/}}
{{- $unreported := printf "0 * group by (job) (%s == 1 and %s offset 15m == 1) unless on (job) " $up $up }}
{{- $missing := dict "SinewMemberDown" (printf "count by (job) (%s) < %d" $up (int .Values.replicas)) }}
{{- if .Values.backup.enabled }}
  {{- $_ := set $missing "SinewBackupBehind" (print $unreported "sinew_backup_lag_seconds") }}
{{- end }}
{{- if (.Values.standby).from }}
  {{- $_ := set $missing "SinewStandbyBehind" (print $unreported "sinew_standby_lag_seconds") }}
{{- end }}
{{- $spec := .Files.Get "files/sinew.rules.yaml" | fromYaml }}
{{- range $spec.groups }}
  {{- range .rules }}
    {{- $expr := replace `up{job=~".*sinew.*"}` $up .expr }}
    {{- with get $missing .alert }}
      {{- $expr = printf "(%s) or (%s)" $expr . }}
    {{- end }}
    {{- /* Keeps the rule from firing for other releases and for etcd, whether or not the job has targets. */}}
    {{- $_ := set . "expr" (printf "(%s) and on (job) (%s or absent(%s))" $expr $up $up) }}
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
