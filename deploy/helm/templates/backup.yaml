{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "raftd.metadata" (list . "backup" "-backup") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "raftd.selector" (list . "backup") | nindent 6 }}
  template:
    {{- include "raftd.pod" (list . "backup" $backup) | nindent 4 }}
      containers:
        - name: backup
          {{- include "raftd.container" (list . $backup) | nindent 10 }}
          command: [clientctl, backup, run]
          args:
            {{- include "raftd.storageArgs" $backup | nindent 12 }}
            - --listen-metrics-url=http://0.0.0.0:2381
            {{- with $backup.maxSize }}
            - --max-size={{ . }}
            {{- end }}
            {{- range $backup.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env: {{- include "raftd.clientctlEnv" (include "raftd.endpoint" .) | nindent 12 }}
          {{- with $backup.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: metrics, containerPort: 2381}
          volumeMounts:
            {{- include "raftd.mounts" (list "root") | nindent 12 }}
            {{- if not $backup.url }}
            - {name: backup, mountPath: /backup}
            {{- end }}
      volumes:
        {{- include "raftd.volumes" (list . "root") | nindent 8 }}
        {{- if not $backup.url }}
        - name: backup
          persistentVolumeClaim:
            claimName: {{ $backup.volume.existingClaim | default (printf "%s-backup" (include "raftd.name" .)) | quote }}
        {{- end }}
{{- if not (or $backup.url $backup.volume.existingClaim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "raftd.metadata" (list . "backup" "-backup") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [{{ $backup.volume.accessMode }}]
  {{- with $backup.volume.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ $backup.volume.size }}}
{{- end }}
{{- end }}
