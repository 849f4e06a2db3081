{{/* Refuses values that the schema cannot check. `lookup` finds nothing under `helm template`. */}}
{{- define "sinew.check" }}
{{- $name := include "sinew.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $replicas := int .Values.replicas }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) }}
  {{- fail (printf "%s must begin with a letter, with no dot and at most 52 characters: rename the release" $name) }}
{{- end }}
{{- if eq $replicas 2 }}
  {{- fail "replicas=2 tolerates no failure: use 1 for development, or at least 3" }}
{{- end }}
{{- if gt (int .Values.replicationFactor) (max 3 $replicas) }}
  {{- fail "replicationFactor exceeds replicas: raise replicas" }}
{{- end }}
{{- if and .Values.tls.generate (or .Values.tls.secretName .Values.tls.issuerRef) }}
  {{- fail "tls.generate excludes tls.secretName and tls.issuerRef: choose one source of certificates" }}
{{- end }}
{{- if and (or .Values.tls.clientCertAuth .Values.tls.issuerRef) (not (include "sinew.tlsSecret" .)) }}
  {{- fail "tls.clientCertAuth and tls.issuerRef need tls.secretName: set it to the name of the Secret" }}
{{- end }}
{{- range $value, $flag := dict "quota" "quota-backend-bytes" "autoCompactionRetention" "auto-compaction-retention" }}
  {{- if and (index $.Values $value) (include "sinew.hasFlag" (list $ $flag)) }}
    {{- fail (printf "%s is set, and extraArgs or extraEnv has --%s: remove one of them" $value $flag) }}
  {{- end }}
{{- end }}
{{- range $prefix, $own := dict "" .Values "backup." .Values.backup "standby." (.Values.standby | default dict) }}
  {{- if and ($own.scratch).className (not ($own.scratch).size) }}
    {{- fail (printf "%[1]sscratch.className needs %[1]sscratch.size: set it to the size of the volume" $prefix) }}
  {{- end }}
{{- end }}
{{- if and (.Values.podMonitor).enabled .Values.networkPolicy (not .Values.metricsFrom) }}
  {{- fail "podMonitor.enabled needs metricsFrom, or the NetworkPolicy blocks Prometheus: select its pods there" }}
{{- end }}
{{- with .Values.restore }}
  {{- if and .from (include "sinew.hasFlag" (list $ "join-token")) }}
    {{- fail "restore.from needs the nodes' join token: move it from extraArgs or extraEnv to joinTokenSecret" }}
  {{- end }}
  {{- if and .toTime .toRevision }}
    {{- fail "restore.toTime and restore.toRevision exclude each other: remove one of them" }}
  {{- end }}
  {{- if and (or .toTime .toRevision) (not .from) }}
    {{- fail "restore.toTime and restore.toRevision need restore.from: set it to the archive" }}
  {{- end }}
{{- end }}

{{- $volumes := include "sinew.existingVolumes" . | fromJson }}
{{- $url := include "sinew.url" (list . "POD") }}
{{- if and $volumes.url (ne $volumes.url $url) }}
  {{- $advice := "keep TLS and clusterDomain as they were, or restore a backup into a release with new volumes" }}
  {{- fail (printf "the volumes were created for nodes at %s, which cannot move to %s: %s" $volumes.url $url $advice) }}
{{- end }}
{{- if and $volumes.members (not .Values.maintenance) }}
  {{- $advice := "install with the earlier number, and then remove nodes" }}
  {{- fail (printf "replicas=%d omits the kept volumes of %s: %s" $replicas (join ", " $volumes.members) $advice) }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" $namespace $name }}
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

{{/* What the nodes' existing volumes show, as JSON:
  url      the URL that they were created for; the current one if there are none, and empty if it is unknown
  surplus  the claims of pods beyond `replicas`
  members  those of these pods that the release had when it was uninstalled
The ConfigMap is the record, because the claim template of an existing StatefulSet cannot get an annotation. */}}
{{- define "sinew.existingVolumes" }}
{{- $name := include "sinew.name" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $record := lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- $found := dict "url" (include "sinew.url" (list . "POD")) "surplus" list "members" list }}
{{- $created := list }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
  {{- if and (regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name) (not .metadata.deletionTimestamp) }}
    {{- $created = append $created .metadata.creationTimestamp }}
    {{- $pod := trimPrefix "data-" .metadata.name }}
    {{- if ge (regexFind "[0-9]+$" $pod | atoi) (int $.Values.replicas) }}
      {{- $_ := set $found "surplus" (append $found.surplus .metadata.name) }}
      {{- if and (not $set) (contains (printf ",%s=" $pod) (dig "data" "nodes" "" $record)) }}
        {{- $_ := set $found "members" (append $found.members $pod) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if $created }}
  {{- $url := dig "metadata" "annotations" "sinew/pod-url" "" $record }}
  {{- if and $set (not $url) }}
    {{- /* Release 0.4 kept no record. A StatefulSet is right if it has created the volumes, or serves from them. */}}
    {{- $serves := and $set.status.readyReplicas (first $set.spec.template.spec.containers).readinessProbe }}
    {{- if or $serves (ge (first (sortAlpha $created)) $set.metadata.creationTimestamp) }}
      {{- $url = dig "annotations" "sinew/pod-url" "" $set.metadata }}
    {{- end }}
  {{- end }}
  {{- $_ := set $found "url" $url }}
{{- end }}
{{- toJson $found }}
{{- end }}
