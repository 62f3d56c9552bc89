{{- /*
The members follow `replicas` by Jobs. A hook removes surplus members while their pods still run, so that the rest keeps
its quorum. The last Job adds members once their pods exist; as a hook, it would deadlock with `helm upgrade --wait`.
*/}}
{{- define "raftd.removeMembers" }}
if ! clientctl member list --consistency s; then
  echo 'no node is responding, so no member will be removed; this upgrade may be what repairs the cluster'
  exit
fi
exec clientctl member apply --only-remove --wait 4m {{ include "raftd.members" . }}
{{- end }}

{{- /*
Helm deletes no Job of an upgrade that failed. So at each attempt, a Job reads from a ConfigMap whether it is still the release's.
If a later command has superseded it (status 1), that is most likely the hook of an upgrade, which has yet to change the
ConfigMap: the Job waits out the hook's deadline.
*/}}
{{- $hookSeconds := 300 }}
{{- define "raftd.applyMembers" }}
[ "$CURRENT_JOB" = {{ first . }} ] || exit 0
clientctl member apply --wait 1h "$MEMBERS" && exit
status=$?
[ $status != 1 ] || sleep {{ last . }}
exit $status
{{- end }}

{{- /* After an upgrade that failed, the former revision's Job is still there, so a rollback does not run it again. */}}
{{- define "raftd.addMembers" }}
members=$(clientctl member list) || exit 0
for member in {{ include "raftd.members" . | replace "," " " }}; do
  echo "$members" | grep -qF "${member#*=}" || clientctl member add "${member%%=*}" --peer-urls "${member#*=}"
done
{{- end }}

{{- /* The cluster may have up to nine nodes before the change, and each quorum includes one of the first five. */}}
{{- $endpoints := list }}
{{- range until 5 }}{{ $endpoints = append $endpoints (printf "https://%s:2379" (include "raftd.host" (list $ .))) }}{{ end }}
{{- $pod := dict "root" . "component" "members" "endpoints" (join "," $endpoints) }}
{{- $hook := merge (dict "restartPolicy" "Never" "script" (include "raftd.removeMembers" .)) $pod }}
{{- $rollback := merge (dict "restartPolicy" "Never" "script" (include "raftd.addMembers" .)) $pod }}
{{- $env := list }}
{{- range $variable, $key := dict "CURRENT_JOB" "job" "MEMBERS" "members" }}
{{- $env = append $env (include "raftd.currentVariable" (list $ $variable $key) | fromJson) }}
{{- end }}
{{- $script := include "raftd.applyMembers" (list (include "raftd.jobSuffix" .) $hookSeconds) }}
{{- $job := dict "restartPolicy" "OnFailure" "script" $script "env" $env }}
{{- $job = merge $job (dict "endpoints" (include "raftd.nodeEndpoints" .)) $pod }}
{{- $template := include "raftd.scriptPod" $hook | fromYaml }}
{{- /* Argo CD also runs this hook before the first installation, when there is no Secret yet. */}}
{{- $_ := set (last $template.spec.volumes).secret "optional" true }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftd.metadata" (list . "members" "-remove-members") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  # If its pod starts late, it must not act on a declaration that Helm has given up.
  activeDeadlineSeconds: {{ $hookSeconds }}
  template: {{- toYaml $template | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftd.metadata" (list . "members" "-add-members") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-rollback
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  activeDeadlineSeconds: {{ $hookSeconds }}
  template: {{- include "raftd.scriptPod" $rollback | nindent 4 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "raftd.metadata" (list . "members" "-members") | nindent 2 }}
data:
  job: {{ include "raftd.jobSuffix" . | quote }}
  members: {{ include "raftd.members" . | quote }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftd.metadata" (list . "members" (printf "-members-%s" (include "raftd.jobSuffix" .))) | nindent 2 }}
spec:
  backoffLimit: 1000
  template: {{- include "raftd.scriptPod" $job | nindent 4 }}
