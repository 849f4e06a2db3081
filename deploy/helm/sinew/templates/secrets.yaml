{{- /* The certificates of tls.generate. A Secret that exists is kept as it is, and a missing one is issued again. */}}
{{- if .Values.tls.generate }}
{{- $name := include "sinew.name" . }}
{{- $days := 3650 }}
{{- $hosts := include "sinew.hosts" . | fromYamlArray }}
{{- $server := dict "commonName" $name "hosts" $hosts }}
{{- $client := dict "commonName" "client" "hosts" list }}
{{- $peer := dict "commonName" $name "hosts" (list (first $hosts)) }}
{{- $secrets := dict }}
{{- $issuers := dict "ca" (dict "server-tls" $server "client-tls" $client) "peer-ca" (dict "peer-tls" $peer) }}
{{- range $issuer, $leaves := $issuers }}
  {{- $issuerName := printf "%s-%s" $name $issuer }}
  {{- $ca := "" }}
  {{- with (lookup "v1" "Secret" $.Release.Namespace $issuerName).data }}
    {{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
  {{- else }}
    {{- $ca = genCA $issuerName $days }}
  {{- end }}
  {{- $_ := set $secrets $issuerName (dict "tls.crt" (b64enc $ca.Cert) "tls.key" (b64enc $ca.Key)) }}
  {{- range $suffix, $leaf := $leaves }}
    {{- $leafName := printf "%s-%s" $name $suffix }}
    {{- $data := (lookup "v1" "Secret" $.Release.Namespace $leafName).data }}
    {{- if not $data }}
      {{- $pair := genSignedCert $leaf.commonName nil $leaf.hosts $days $ca }}
      {{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $pair.Cert) "tls.key" (b64enc $pair.Key) }}
    {{- else if ne (get $data "ca.crt") (b64enc $ca.Cert) }}
      {{- $advice := "restore that Secret, or delete this one too to replace the CA" }}
      {{- fail (printf "the CA of the Secret %s is not in %s: %s" $leafName $issuerName $advice) }}
    {{- end }}
    {{- $_ := set $secrets $leafName $data }}
  {{- end }}
{{- end }}
{{- range $secret, $data := $secrets }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $secret }}
  {{- include "sinew.metadata" $ | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
data: {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
