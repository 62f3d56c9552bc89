{{- $monitoring := .Values.monitoring }}
{{- $missing := "the chart's files are symbolic links, which this copy lacks; use the packaged chart" }}
{{- if $monitoring.podMonitor }}
{{- /* The alert rules and the dashboard need these job names. */}}
{{- range $component, $job := dict "node" "raftd" "proxy" "proxyd" "backup" "raftd-backup" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "raftd.metadata" (list $ $component (printf "-%s" $component)) | nindent 2 }}
    {{- with $monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "raftd.selector" (list $ $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $job }}}
        - {action: replace, targetLabel: cluster, replacement: {{ $.Release.Namespace }}/{{ include "raftd.name" $ }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        # The backup's alerts would keep firing for a pod that has been replaced.
        - {action: labeldrop, regex: pod}
{{- end }}
{{- end }}
{{- if $monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "raftd.metadata" (list . "monitoring" "") | nindent 2 }}
    {{- with $monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- .Files.Get "files/alerts.yml" | required $missing | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "raftd.metadata" (list . "monitoring" "-dashboard") | nindent 2 }}
    {{- merge (dict) $monitoring.labels (dict "grafana_dashboard" "1") | toYaml | nindent 4 }}
data:
  raftd.json: {{ .Files.Get "files/dashboard.json" | required $missing | toJson }}
{{- end }}
