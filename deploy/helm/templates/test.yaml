{{- define "raftd.test" }}
key=/raftd/helm-test/$(date +%s)
clientctl put "$key" works
[ "$(clientctl get "$key" --print-value-only)" = works ]
clientctl del "$key"
clientctl endpoint health --cluster
clientctl member list | tee /tmp/members
voters=$(grep -c ', false$' /tmp/members)
[ "$voters" = {{ .Values.replicas }} ] || { echo "the cluster has $voters voting members instead of {{ .Values.replicas }}"; exit 1; }
{{- end }}

{{- $pod := dict "root" . "component" "test" "endpoints" (include "raftd.endpoint" .) "restartPolicy" "Never" }}
{{- $template := include "raftd.scriptPod" (set $pod "script" (include "raftd.test" .)) | fromYaml }}
{{- $metadata := include "raftd.metadata" (list . "test" "-test") | fromYaml }}
{{- $hook := dict "annotations" (dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation") }}
apiVersion: v1
kind: Pod
{{ merge $template (dict "metadata" (merge $metadata $hook)) | toYaml }}
