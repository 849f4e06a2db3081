{{/* `helm upgrade --reuse-values` omits the values that an older chart lacked, so all of those are optional. */}}

{{/* The name of the StatefulSet, and the prefix of all other names. */}}
{{- define "sinew.name" -}}
{{- $suffix := .Values.nameOverride | default "sinew" }}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name $suffix) (contains $suffix .Release.Name) }}
{{- .Values.fullnameOverride | default $name }}
{{- end }}

{{/* The host name of a pod is POD.DOMAIN. */}}
{{- define "sinew.domain" -}}
{{ include "sinew.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The Secret with the certificate of the client port; empty without TLS. */}}
{{- define "sinew.tlsSecret" -}}
{{ if .Values.tls.generate }}{{ include "sinew.name" . }}-server-tls
{{- else }}{{ .Values.tls.secretName | default "" }}{{ end }}
{{- end }}

{{- define "sinew.scheme" -}}
{{ if include "sinew.tlsSecret" . }}https{{ else }}http{{ end }}
{{- end }}

{{/* The URL of a pod, without a port. Takes the root context and the pod's name. */}}
{{- define "sinew.url" -}}
{{ include "sinew.scheme" (first .) }}://{{ last . }}.{{ include "sinew.domain" (first .) }}
{{- end }}

{{- define "sinew.releaseSelector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default "sinew" | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes, but not the backup pod. */}}
{{- define "sinew.selector" -}}
{{ include "sinew.releaseSelector" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* The metadata that all objects share. */}}
{{- define "sinew.metadata" -}}
{{ include "sinew.metadataWith" (list . dict) }}
{{- end }}

{{/* The same with further labels. Takes the root context and those labels. */}}
{{- define "sinew.metadataWith" -}}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "sinew.labels" . | nindent 2 }}
{{- end }}

{{- define "sinew.labels" -}}
{{- $root := first . }}
{{- $own := include "sinew.releaseSelector" $root | fromYaml }}
{{- $_ := set $own "app.kubernetes.io/managed-by" $root.Release.Service }}
{{- /* Flux appends +REVISION to the version. A label has at most 63 characters, and ends with a letter or digit. */}}
{{- $chart := printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_." }}
{{- $_ := set $own "helm.sh/chart" $chart }}
{{- merge $own (last . | default dict) ($root.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{/* The metadata of a pod. Takes the root context, the component and the pod's own values: the top-level ones for a
node, `backup` or `standby`. No value replaces a label of a selector. */}}
{{- define "sinew.podMetadata" -}}
{{- $root := first . }}
{{- $own := set (include "sinew.releaseSelector" $root | fromYaml) "app.kubernetes.io/component" (index . 1) }}
{{- $labels := merge $own ($root.Values.podLabels | default dict) ($root.Values.commonLabels | default dict) -}}
labels: {{- toYaml $labels | nindent 2 }}
{{- with (last .).podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The settings that all pods share. Service links would add variables such as SINEW_PORT, which look like flags. */}}
{{- define "sinew.pod" -}}
enableServiceLinks: false
automountServiceAccountToken: false
{{- if or (.Values.serviceAccount).create (.Values.serviceAccount).name }}
serviceAccountName: {{ .Values.serviceAccount.name | default (include "sinew.name" .) | quote }}
{{- end }}
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "sinew.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* The endpoints for the client commands of other pods. They are the same for three or more nodes. */}}
{{- define "sinew.endpoints" -}}
{{- $endpoints := list }}
{{- range until (min 3 .Values.replicas | int) }}
  {{- $pod := printf "%s-%d" (include "sinew.name" $) . }}
  {{- $endpoints = append $endpoints (printf "%s:2379" (include "sinew.url" (list $ $pod))) }}
{{- end }}
{{- join "," $endpoints }}
{{- end }}

{{/* The variables of client commands. Takes the root context and the endpoints. */}}
{{- define "sinew.clientEnv" -}}
- name: SINEW_ENDPOINTS
  value: {{ last . | quote }}
{{- if include "sinew.tlsSecret" (first .) }}
- {name: SINEW_CACERT, value: /etc/sinew/tls/ca.crt}
- {name: SINEW_CERT, value: /etc/sinew/tls/tls.crt}
- {name: SINEW_KEY, value: /etc/sinew/tls/tls.key}
{{- end }}
{{- end }}

{{/* The mounts of every container. Takes the root context and the pod's own values. */}}
{{- define "sinew.volumeMounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if include "sinew.tlsSecret" (first .) }}
- {name: tls, mountPath: /etc/sinew/tls, readOnly: true}
{{- end }}
{{- with (last .).extraVolumeMounts }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}

{{/* The volumes of every pod, with the same arguments. Nothing in /tmp may outlive its pod, which would otherwise find
the receipt of an earlier restore. */}}
{{- define "sinew.volumes" -}}
{{- $own := last . -}}
- name: tmp
  {{- if ($own.scratch).size }}
  ephemeral:
    volumeClaimTemplate:
      spec: {{- include "sinew.claim" $own.scratch | nindent 8 }}
  {{- else }}
  emptyDir: {}
  {{- end }}
{{- with include "sinew.tlsSecret" (first .) }}
- name: tls
  secret: {secretName: {{ quote . }}, defaultMode: 0440}
{{- end }}
{{- with $own.extraVolumes }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}

{{/* The specification of a claim. Takes a `storage` or `scratch` value. */}}
{{- define "sinew.claim" -}}
accessModes: [ReadWriteOnce]
resources:
  requests:
    storage: {{ .size }}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* The names in the nodes' certificate, beginning with the wildcard of the pods. */}}
{{- define "sinew.hosts" -}}
{{- $name := include "sinew.name" . -}}
- "*.{{ include "sinew.domain" . }}"
- {{ $name }}
- {{ $name }}.{{ .Release.Namespace }}.svc
- {{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
- localhost
{{- range .Values.tls.extraDnsNames }}
- {{ quote . }}
{{- end }}
{{- end }}

{{/* The flags of a peer port. Its container needs sinew.peerVolumeMount, and its pod sinew.peerVolume. */}}
{{- define "sinew.peerArgs" -}}
- --listen-peer-urls={{ include "sinew.scheme" . }}://{{ .Values.listenAddress }}:2380
{{- if include "sinew.tlsSecret" . }}
{{- $directory := ternary "/etc/sinew/tls" "/etc/sinew/peer-tls" (not .Values.tls.generate) }}
- --peer-cert-file={{ $directory }}/tls.crt
- --peer-key-file={{ $directory }}/tls.key
- --peer-trusted-ca-file={{ $directory }}/ca.crt
# The wildcard matches this name. Clients' certificates from the same CA do not.
- --peer-cert-allowed-hostname={{ include "sinew.name" . }}-0.{{ include "sinew.domain" . }}
{{- end }}
{{- end }}

{{- define "sinew.peerVolumeMount" -}}
{{ if .Values.tls.generate }}- {name: peer-tls, mountPath: /etc/sinew/peer-tls, readOnly: true}{{ end }}
{{- end }}

{{- define "sinew.peerVolume" -}}
{{- if .Values.tls.generate -}}
- name: peer-tls
  secret: {secretName: {{ include "sinew.name" . }}-peer-tls, defaultMode: 0440}
{{- end }}
{{- end }}

{{/* The Secret with the generated join token. It is empty under `helm template`, where `lookup` returns no list, not
even an empty one: each rendering would generate another token, which the running pods would refuse. */}}
{{- define "sinew.generatedTokenSecret" -}}
{{- if and (not .Values.joinTokenSecret) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "") }}
  {{- include "sinew.name" . }}-join-token
{{- end }}
{{- end }}

{{/* The variable with the join token. NAMESPACE/NAME is no secret, so it is used only in two cases:
  - No token can be generated, and peers need a certificate anyway.
  - Running pods have it, and one is missing or unready. That pod may have to join them, and the rolling update would
    wait for it before it changes their token. Without TLS, this token must never open the snapshot of a restore. */}}
{{- define "sinew.joinTokenEnv" -}}
{{- $name := include "sinew.name" . }}
{{- $fixed := dict "name" "SINEW_JOIN_TOKEN" "value" (printf "%s/%s" .Release.Namespace $name) }}
{{- $secret := .Values.joinTokenSecret | default (include "sinew.generatedTokenSecret" .) }}
{{- $hasTls := include "sinew.tlsSecret" . }}
{{- $isFixed := and (not $secret) $hasTls }}
{{- if not (or $secret $hasTls (include "sinew.hasFlag" (list . "join-token"))) }}
  {{- $advice := "set joinTokenSecret to a Secret with a random `token`" }}
  {{- fail (printf "a join token cannot be generated without a cluster, as under `helm template`: %s" $advice) }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $ready := dig "status" "readyReplicas" 0 . | int }}
  {{- $hasFixed := has $fixed ((first .spec.template.spec.containers).env | default list) }}
  {{- if and $hasFixed (lt $ready (int $.Values.replicas)) (not $.Values.joinTokenSecret) }}
    {{- if or $hasTls (not ($.Values.restore).from) }}
      {{- $isFixed = true }}
    {{- else if $ready }}
      {{- $advice := "upgrade once all pods are ready, and add none; or clear restore.from, or set joinTokenSecret" }}
      {{- fail (printf "restore.from needs a secret join token, which the running pods would refuse: %s" $advice) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if $isFixed -}}
- name: SINEW_JOIN_TOKEN
  value: {{ $fixed.value }}
{{- else if $secret -}}
- name: SINEW_JOIN_TOKEN
  valueFrom:
    secretKeyRef: {name: {{ quote $secret }}, key: token}
{{- end }}
{{- end }}

{{/* The source of a variable with root's password. */}}
{{- define "sinew.rootPassword" -}}
secretKeyRef:
  name: {{ quote .Values.auth.rootPasswordSecret }}
  key: {{ .Values.auth.rootPasswordKey | default "password" | quote }}
{{- end }}

{{/* The credentials of the backup and the standby. */}}
{{- define "sinew.rootEnv" -}}
{{- if (.Values.auth).rootPasswordSecret -}}
- {name: SINEW_USER, value: root}
- name: SINEW_PASSWORD
  valueFrom: {{- include "sinew.rootPassword" . | nindent 4 }}
{{- end }}
{{- end }}

{{/* Not empty if extraArgs or extraEnv has a flag. Takes the root context and the flag's name. */}}
{{- define "sinew.hasFlag" -}}
{{- $values := (first .).Values }}
{{- regexFind (printf "(?i)%s" (replace "-" "[-_]" (last .))) (toJson (list $values.extraArgs $values.extraEnv)) }}
{{- end }}

{{/* A size such as 16Gi, in bytes. */}}
{{- define "sinew.bytes" -}}
{{- $units := dict "M" 1e6 "G" 1e9 "T" 1e12 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- mulf (regexFind "^[0-9.]+" .) (get $units (regexFind "[MGT]i?$" .)) | int64 }}
{{- end }}

{{/* The quota in bytes, if the chart sets one. A disk needs twice the quota plus 1 GB. The derived value is never
below Sinew's default, which a release may already have filled. */}}
{{- define "sinew.quota" -}}
{{- if .Values.quota }}
  {{- include "sinew.bytes" .Values.quota }}
{{- else if not (include "sinew.hasFlag" (list . "quota-backend-bytes")) }}
  {{- max 2147483648 (div (sub (include "sinew.bytes" .Values.storage.size) 1000000000) 2) }}
{{- end }}
{{- end }}
