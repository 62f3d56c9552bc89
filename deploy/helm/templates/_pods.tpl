{{/* The start of a pod template, up to the common part of its spec. Takes the root, a component and its values. */}}
{{- define "raftd.pod" -}}
{{- $root := first . }}
{{- $values := last . -}}
metadata:
  labels:
    {{- include "raftd.selector" (initial .) | nindent 4 }}
    {{- with $values.podLabels }}{{ toYaml . | nindent 4 }}{{ end }}
  {{- with $values.podAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {{ toJson $root.Values.podSecurityContext }}
  {{- with $root.Values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ quote . }}
    {{- end }}
  {{- end }}
  {{- with pick $values "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  {{- $affinity := deepCopy ($values.affinity | default dict) }}
  {{- /* The scheduler ignores all soft spread rules on a machine that lacks the label of one, such as a zone. */}}
  {{- if and (has (index . 1) (list "node" "proxy")) (get ($root.Values.topologySpread | default dict) "kubernetes.io/hostname") }}
  {{- $selector := dict "matchLabels" (include "raftd.selector" (initial .) | fromYaml) }}
  {{- $rule := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector) }}
  {{- $apart := $affinity.podAntiAffinity | default dict }}
  {{- $preferred := "preferredDuringSchedulingIgnoredDuringExecution" }}
  {{- $_ := set $affinity "podAntiAffinity" (set $apart $preferred (append (get $apart $preferred | default list) $rule)) }}
  {{- end }}
  {{- with $affinity }}
  affinity: {{ toJson . }}
  {{- end }}
{{- end }}

{{/* Takes the root and a component. */}}
{{- define "raftd.spread" -}}
topologySpreadConstraints:
  {{- range $key, $rule := (first .).Values.topologySpread }}
  - topologyKey: {{ quote $key }}
    whenUnsatisfiable: {{ $rule }}
    maxSkew: 1
    labelSelector:
      matchLabels: {{- include "raftd.selector" $ | nindent 8 }}
  {{- end }}
{{- end }}

{{/* What all containers have. Takes the root and a component's values. */}}
{{- define "raftd.container" -}}
{{- $root := first . -}}
{{- $tag := $root.Values.image.tag | default $root.Chart.AppVersion -}}
image: "{{ $root.Values.image.repository }}:{{ kindIs "string" $tag | ternary $tag (int64 $tag) }}"
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
securityContext: {{ toJson $root.Values.securityContext }}
resources: {{ toJson (last .).resources }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "raftd.probes" -}}
# A restore or a migration of the data may take long.
startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 1800}
livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 5}
{{- end }}

{{/* The variables with which clientctl acts as root. Takes the endpoints. */}}
{{- define "raftd.clientctlEnv" -}}
- {name: CLIENTCTL_ENDPOINTS, value: {{ quote . }}}
- {name: CLIENTCTL_CACERT, value: /tls/root/ca.crt}
- {name: CLIENTCTL_CERT, value: /tls/root/tls.crt}
- {name: CLIENTCTL_KEY, value: /tls/root/tls.key}
{{- end }}

{{/* Mounts /tmp, and each certificate of a list at /tls/PURPOSE. */}}
{{- define "raftd.mounts" -}}
- {name: tmp, mountPath: /tmp}
{{- range . }}
- {name: tls-{{ . }}, mountPath: /tls/{{ . }}, readOnly: true}
{{- end }}
{{- end }}

{{/* The volumes of raftd.mounts. Takes the root and then the certificates. */}}
{{- define "raftd.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- range rest . }}
- name: tls-{{ . }}
  secret: {secretName: {{ include "raftd.secret" (list (first $) .) | quote }}, defaultMode: 288}  # 0440
{{- end }}
{{- end }}

{{/* A pod template that runs clientctl as root. Takes a dict of root, component, endpoints, restartPolicy and script, and
optionally env. */}}
{{- define "raftd.scriptPod" -}}
{{ include "raftd.pod" (list .root .component .root.Values.jobs) }}
  restartPolicy: {{ .restartPolicy }}
  # The script is the first process, which ignores SIGTERM. A Job that was replaced must not act for long.
  terminationGracePeriodSeconds: 1
  containers:
    - name: {{ .component }}
      {{- include "raftd.container" (list .root .root.Values.jobs) | nindent 6 }}
      command:
        - sh
        - -ec
        - |
          {{- /* Kubernetes would expand $(NAME). */}}
          {{- .script | trim | replace "$" "$$" | nindent 10 }}
      env:
        {{- include "raftd.clientctlEnv" .endpoints | nindent 8 }}
        {{- range .env }}
        - {{ toJson . }}
        {{- end }}
      volumeMounts: {{- include "raftd.mounts" (list "root") | nindent 8 }}
  volumes: {{- include "raftd.volumes" (list .root "root") | nindent 4 }}
{{- end }}

{{/* The URL of a backup, as an argument of clientctl, with its flag. Takes the values backup or restore. */}}
{{- define "raftd.storageArgs" -}}
- {{ .url | default "/backup/raftd" | replace "$" "$$" | quote }}
{{- with .s3Endpoint }}
- {{ printf "--s3-endpoint=%s" . | quote }}
{{- end }}
{{- end }}
