{{/* The release's certificates by purpose, with their names. */}}
{{- define "raftd.certificates" -}}
{{- $name := include "raftd.name" . }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $nodes := list }}
{{- /* All that the schema allows, so that scaling needs no new certificate. */}}
{{- range until 9 }}{{ $nodes = append $nodes (include "raftd.host" (list $ .)) }}{{ end }}
{{- $names := list "localhost" $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) -}}
server:
  commonName: {{ $name }}.server
  dnsNames: {{ concat $names $nodes .Values.tls.extraDnsNames | toJson }}
  ipAddresses: {{ prepend .Values.tls.extraIpAddresses "127.0.0.1" | toJson }}
peer:
  commonName: {{ $name }}.peer
  dnsNames: {{ toJson $nodes }}
proxy:
  commonName: raftd://{{ $name }}/proxy/proxy
root:
  commonName: root
client:
  commonName: {{ $name }}.client
{{- range .Values.auth.users }}
user-{{ .name }}:
  commonName: {{ quote .name }}
{{- end }}
{{- end }}

{{/* The name of a certificate's Secret. Takes the root and a purpose. */}}
{{- define "raftd.secret" -}}
{{- $tls := (first .).Values.tls }}
{{- if eq $tls.source "secrets" }}
{{- get $tls.secrets (last .) | required (printf "tls.source is secrets, so set tls.secrets.%s" (last .)) }}
{{- else }}
{{- include "raftd.name" (first .) }}-{{ last . }}
{{- end }}
{{- end }}
