{{- /*
A node with an empty volume bootstraps a cluster only while this Job answers at its Service. The Job ends as soon as a node serves, and
only an installation creates it, so nodes that later lose all their volumes wait. An upgrade renews a Job that has not ended,
because it may be the repair of a failed installation.
*/}}
{{- define "raftd.allowFounding" }}
mkdir -p /tmp/served && touch /tmp/served/found
# The address :: takes IPv4 too, but a kernel without IPv6 refuses it.
serve() { python3 -m http.server --bind "$1" --directory /tmp/served 2382 >/dev/null 2>&1; }
{ serve :: || serve 0.0.0.0; } &
until clientctl member list --consistency s; do sleep 1; done
{{- end }}
{{- $isDue := .Release.IsInstall }}
{{- if not $isDue }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if and (hasPrefix (printf "%s-founding-" (include "raftd.name" $)) .metadata.name) (not (dig "status" "succeeded" 0 .)) }}
{{- $isDue = true }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  {{- include "raftd.metadata" (list . "founding" "-founding") | nindent 2 }}
spec:
  selector: {{- include "raftd.selector" (list . "founding") | nindent 4 }}
  ports:
    - {name: http, port: 2382}
{{- if $isDue }}
{{- $pod := dict "root" . "component" "founding" "endpoints" (include "raftd.nodeEndpoints" .) }}
{{- $pod = merge (dict "restartPolicy" "OnFailure" "script" (include "raftd.allowFounding" .)) $pod }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftd.metadata" (list . "founding" (printf "-founding-%s" (include "raftd.jobSuffix" .))) | nindent 2 }}
spec:
  backoffLimit: 1000
  template: {{- include "raftd.scriptPod" $pod | nindent 4 }}
{{- end }}
