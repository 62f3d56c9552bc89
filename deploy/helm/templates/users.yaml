{{- /*
Helm deletes no Job of an upgrade that failed, so each attempt checks that the Job is still the release's, as in members.yaml.
It waits for the cluster only for a while, because the variable is read when the container starts.
*/}}
{{- define "raftd.addUsers" }}
[ "$CURRENT_JOB" = {{ include "raftd.jobSuffix" . }} ] || exit 0
attempts=0
until clientctl member list; do [ $((attempts += 1)) -lt 20 ]; sleep 1; done
clientctl user get root 2>/dev/null || clientctl user add root --no-password
{{- range $number, $user := .Values.auth.users }}
clientctl role get {{ .name }} 2>/dev/null || clientctl role add {{ .name }}
{{- range .permissions }}
clientctl role grant-permission --prefix -- {{ $user.name }} {{ .access }} '{{ replace "'" "'\\''" .prefix }}'
{{- end }}
{{- if .passwordSecret }}
password=$(printf %s "$PASSWORD_{{ $number }}" | tr -d '\r\n')
clientctl user get {{ .name }} 2>/dev/null || clientctl user add {{ .name }} --new-user-password="$password"
{{- else }}
clientctl user get {{ .name }} 2>/dev/null || clientctl user add {{ .name }} --no-password
{{- end }}
clientctl user grant-role {{ .name }} {{ .name }}
{{- end }}
clientctl auth enable
{{- end }}

{{- if .Values.auth.enabled }}
{{- $env := list (include "raftd.currentVariable" (list . "CURRENT_JOB" "job") | fromJson) }}
{{- range $number, $user := .Values.auth.users }}
{{- with .passwordSecret }}
{{- $env = append $env (dict "name" (printf "PASSWORD_%d" $number) "valueFrom" (dict "secretKeyRef" .)) }}
{{- end }}
{{- end }}
{{- $pod := dict "root" . "component" "users" "endpoints" (include "raftd.endpoint" .) "restartPolicy" "OnFailure" "env" $env }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftd.metadata" (list . "users" (printf "-users-%s" (include "raftd.jobSuffix" .))) | nindent 2 }}
spec:
  backoffLimit: 1000
  template: {{- include "raftd.scriptPod" (set $pod "script" (include "raftd.addUsers" .)) | nindent 4 }}
{{- end }}
