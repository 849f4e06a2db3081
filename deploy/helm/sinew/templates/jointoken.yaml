{{- with include "sinew.generatedTokenSecret" . -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ . }}
  {{- include "sinew.metadata" $ | nindent 2 }}
  # During a rollback, pods that refer to it may still have to restart.
  annotations:
    helm.sh/resource-policy: keep
data:
  {{- $existing := dig "data" "token" "" (lookup "v1" "Secret" $.Release.Namespace .) }}
  token: {{ $existing | default (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
