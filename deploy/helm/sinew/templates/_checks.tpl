{{/* Refuses values that the schema cannot check. `lookup` finds nothing under `helm template`. */}}
{{- define "sinew.check" }}
{{- $name := include "sinew.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $replicas := int .Values.replicas }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) }}
  {{- fail (printf "%s must begin with a letter, with no dot and at most 52 characters: rename the release" $name) }}
{{- end }}
{{- if gt (int .Values.replicationFactor) $replicas }}
  {{- fail "replicationFactor exceeds replicas: raise replicas" }}
{{- end }}
{{- if and (or .Values.tls.clientCertAuth .Values.tls.issuerRef) (not .Values.tls.secretName) }}
  {{- fail "tls.clientCertAuth and tls.issuerRef need tls.secretName: set it to the name of the Secret" }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" $namespace $name }}
  {{- $url := include "sinew.url" (list $ "POD") }}
  {{- $installed := dig "annotations" "sinew/pod-url" $url .metadata }}
  {{- if ne $installed $url }}
    {{- $advice := "keep tls.secretName and clusterDomain, or restore a snapshot into a new release" }}
    {{- fail (printf "the nodes are registered at %s, and cannot move to %s: %s" $installed $url $advice) }}
  {{- end }}

  {{- /* A removed node is never ready. */}}
  {{- $members := list }}
  {{- range untilStep $replicas (int .spec.replicas) 1 }}
    {{- $pod := printf "%s-%d" $name . }}
    {{- range dig "status" "conditions" list (lookup "v1" "Pod" $namespace $pod) }}
      {{- if and (eq .type "Ready") (eq .status "True") }}{{ $members = append $members $pod }}{{ end }}
    {{- end }}
  {{- end }}
  {{- if and $members (not $.Values.maintenance) }}
    {{- $command := printf "kubectl exec -n %s %s-0 -- sinew node remove %s" $namespace $name (join " " $members) }}
    {{- fail (printf "replicas=%d would stop members: run `%s`, and retry once they are unready" $replicas $command) }}
  {{- end }}
{{- end }}
{{- end }}
