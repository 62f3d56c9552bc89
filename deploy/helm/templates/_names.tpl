{{/* The prefix of all objects' names. It is short enough for the names of Jobs and for a certificate's common name. */}}
{{- define "raftd.name" -}}
{{- $default := ternary .Release.Name (printf "%s-raftd" .Release.Name) (contains "raftd" .Release.Name) }}
{{- $name := .Values.fullnameOverride | default $default }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" $name) }}
{{- fail (printf "%s is not a valid Service name of at most 40 characters; set fullnameOverride" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{/*
A Job cannot be changed, so each revision has its own. The hash serves tools that always render revision 1. It includes the
StatefulSet's id, because revisions start at 1 again after a reinstallation, and Helm would adopt a Job that was left behind.
*/}}
{{- define "raftd.jobSuffix" -}}
{{- $installation := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "raftd.name" .) | dig "metadata" "uid" "" -}}
{{ .Release.Revision }}-{{ list .Values .Chart.Version $installation | toJson | sha256sum | trunc 6 }}
{{- end }}

{{/* Takes the root, a variable's name and a key of the ConfigMap that describes the current revision. */}}
{{- define "raftd.currentVariable" -}}
{{- $source := dict "name" (printf "%s-members" (include "raftd.name" (first .))) "key" (last .) "optional" true -}}
{{ dict "name" (index . 1) "valueFrom" (dict "configMapKeyRef" $source) | toJson }}
{{- end }}

{{/* Takes the root and a component. */}}
{{- define "raftd.selector" -}}
app.kubernetes.io/name: raftd
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* An object's name, namespace and labels. Takes the root, a component and a suffix for the name. */}}
{{- define "raftd.metadata" -}}
{{- $root := first . -}}
name: {{ include "raftd.name" $root }}{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "raftd.selector" (initial .) | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
  helm.sh/chart: {{ $root.Chart.Name }}-{{ $root.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Takes the root and a node's number. */}}
{{- define "raftd.host" -}}
{{ include "raftd.name" (first .) }}-{{ last . }}.{{ (first .).Release.Namespace }}.svc
{{- end }}

{{/* The declared members, as --initial-cluster and `clientctl member apply` take them. */}}
{{- define "raftd.members" -}}
{{- range $number := until (int .Values.replicas) -}}
{{ if $number }},{{ end }}{{ include "raftd.name" $ }}-{{ $number }}=https://{{ include "raftd.host" (list $ $number) }}:2380
{{- end }}
{{- end }}

{{/* Proxies and clientctl find the other nodes through the first three, so scaling beyond these restarts no proxy. */}}
{{- define "raftd.nodeEndpoints" -}}
{{- range $number := until (int (min 3 .Values.replicas)) -}}
{{ if $number }},{{ end }}https://{{ include "raftd.host" (list $ $number) }}:2379
{{- end }}
{{- end }}

{{- define "raftd.endpoint" -}}
https://{{ include "raftd.name" . }}.{{ .Release.Namespace }}.svc:{{ .Values.service.port }}
{{- end }}
