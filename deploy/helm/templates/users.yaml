{{- /*
Helm deletes no Job of an upgrade that failed, so each attempt checks that the Job is still the release's, as in members.yaml.
It waits for the cluster only for a while, because the variable is read when the container starts.
*/}}
{{- define "raftd.declareUsers" }}
[ "$CURRENT_JOB" = {{ include "raftd.jobSuffix" . }} ] || exit 0
attempts=0
until clientctl member list; do [ $((attempts += 1)) -lt 20 ]; sleep 1; done
{{- $users := list }}
{{- range $number, $user := .Values.auth.users }}
{{- $variable := ternary (printf "PASSWORD_%d" $number) "" (hasKey . "passwordSecret") }}
{{- $users = append $users (dict "name" .name "permissions" (default list .permissions) "passwordVariable" $variable) }}
{{- end }}
clientctl user declare '{{ toJson $users | replace "'" "'\\''" }}'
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
  template: {{- include "raftd.scriptPod" (set $pod "script" (include "raftd.declareUsers" .)) | nindent 4 }}
{{- end }}
