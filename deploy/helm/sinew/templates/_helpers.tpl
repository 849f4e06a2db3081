{{/* The name of the StatefulSet, and the prefix of all other names. */}}
{{- define "sinew.name" -}}
{{ .Release.Name }}{{ if not (contains "sinew" .Release.Name) }}-sinew{{ end }}
{{- end }}

{{/* The host name of a pod is POD.DOMAIN. */}}
{{- define "sinew.domain" -}}
{{ include "sinew.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "sinew.scheme" -}}
{{ if .Values.tls.secretName }}https{{ else }}http{{ end }}
{{- end }}

{{/* The URL of a pod, without a port. Takes the root context and the pod's name. */}}
{{- define "sinew.url" -}}
{{ include "sinew.scheme" (first .) }}://{{ last . }}.{{ include "sinew.domain" (first .) }}
{{- end }}

{{- define "sinew.releaseSelector" -}}
app.kubernetes.io/name: sinew
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes, but not the backup pod. */}}
{{- define "sinew.selector" -}}
{{ include "sinew.releaseSelector" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* The metadata that all objects share. */}}
{{- define "sinew.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "sinew.releaseSelector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
  helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* The settings that all pods share. Service links would add variables such as SINEW_PORT, which look like flags. */}}
{{- define "sinew.pod" -}}
enableServiceLinks: false
automountServiceAccountToken: false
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

{{/* The endpoints for the client commands of other pods. These three pods exist at every size. */}}
{{- define "sinew.endpoints" -}}
{{- $endpoints := list }}
{{- range until 3 }}
  {{- $pod := printf "%s-%d" (include "sinew.name" $) . }}
  {{- $endpoints = append $endpoints (printf "%s:2379" (include "sinew.url" (list $ $pod))) }}
{{- end }}
{{- join "," $endpoints }}
{{- end }}

{{/* The variables of client commands. Takes the root context and the endpoints. */}}
{{- define "sinew.clientEnv" -}}
- name: SINEW_ENDPOINTS
  value: {{ last . | quote }}
{{- if (first .).Values.tls.secretName }}
- {name: SINEW_CACERT, value: /etc/sinew/tls/ca.crt}
- {name: SINEW_CERT, value: /etc/sinew/tls/tls.crt}
- {name: SINEW_KEY, value: /etc/sinew/tls/tls.key}
{{- end }}
{{- end }}

{{- define "sinew.volumeMounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if .Values.tls.secretName }}
- {name: tls, mountPath: /etc/sinew/tls, readOnly: true}
{{- end }}
{{- end }}

{{- define "sinew.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- with .Values.tls.secretName }}
- name: tls
  secret: {secretName: {{ quote . }}, defaultMode: 0440}
{{- end }}
{{- end }}

{{/* The specification of a claim. Takes a `storage` value. */}}
{{- define "sinew.claim" -}}
accessModes: [ReadWriteOnce]
resources:
  requests:
    storage: {{ .size }}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}
