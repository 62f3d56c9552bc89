{{- $name := include "raftd.name" . }}
{{- $certificates := include "raftd.certificates" . | fromYaml }}
{{- if eq .Values.tls.source "generated" }}
{{- $days := 3650 }}
{{- $ca := dict }}
{{- with (lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name)).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- $ca = genCA (printf "%s.ca" $name) $days }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "raftd.metadata" (list . "tls" "-ca") | nindent 2 }}
  annotations:
    # Like the volumes, so that clients' certificates stay valid after a reinstallation.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- range $purpose, $it := $certificates }}
{{- $inputs := list $it $ca.Cert | toJson | sha256sum }}
{{- $present := lookup "v1" "Secret" $.Release.Namespace (printf "%s-%s" $name $purpose) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "raftd.metadata" (list $ "tls" (printf "-%s" $purpose)) | nindent 2 }}
  annotations:
    # The certificate is kept until its names or its CA change.
    checksum/inputs: {{ quote $inputs }}
type: kubernetes.io/tls
data:
  {{- if eq $inputs (dig "metadata" "annotations" "checksum/inputs" "" $present) }}
  {{- toYaml $present.data | nindent 2 }}
  {{- else }}
  {{- $issued := genSignedCert $it.commonName ($it.ipAddresses | default list) ($it.dnsNames | default list) $days $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $issued.Cert }}
  tls.key: {{ b64enc $issued.Key }}
  {{- end }}
{{- end }}
{{- else if eq .Values.tls.source "cert-manager" }}
{{- range $purpose, $it := $certificates }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "raftd.metadata" (list $ "tls" (printf "-%s" $purpose)) | nindent 2 }}
spec:
  secretName: {{ $name }}-{{ $purpose }}
  issuerRef: {{ toJson $.Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, client auth{{ if $it.dnsNames }}, server auth{{ end }}]
  {{- toYaml $it | nindent 2 }}
{{- end }}
{{- end }}
