{{- if .Values.disruptionBudget.enabled }}
{{- range list "node" "proxy" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "raftd.metadata" (list $ . (printf "-%s" .)) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "raftd.selector" (list $ .) | nindent 6 }}
{{- end }}
{{- end }}
