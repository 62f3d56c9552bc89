{{- /* Values that contradict each other. values.schema.json checks each one alone. */}}
{{- $restore := .Values.restore }}
{{- if and $restore.url $restore.claim }}
{{- fail "restore.url and restore.claim cannot be used together" }}
{{- else if and $restore.revision $restore.time }}
{{- fail "restore.revision and restore.time cannot be used together" }}
{{- else if and (or $restore.revision $restore.time $restore.timeline) (not (or $restore.url $restore.claim)) }}
{{- fail "set restore.url or restore.claim to the backup to restore" }}
{{- else if and (or .Values.backup.url .Values.backup.volume.existingClaim) (not .Values.backup.enabled) }}
{{- fail "the backup has a destination, but is disabled; set backup.enabled, or remove the destination" }}
{{- else if and .Values.auth.users (not .Values.auth.enabled) }}
{{- fail "auth.users has no effect without auth.enabled" }}
{{- else if and .Values.tls.secrets (ne .Values.tls.source "secrets") }}
{{- fail "tls.secrets has no effect unless tls.source is secrets" }}
{{- else if ne (empty .Values.tls.issuerRef.name) (ne .Values.tls.source "cert-manager") }}
{{- fail "tls.source cert-manager and tls.issuerRef.name must be used together; set both or neither" }}
{{- end }}
{{- range $user := .Values.auth.users }}
{{- range .permissions }}
{{- if not (or .all .prefix) }}
{{- fail (printf "a prefix of the user %s is empty; if you mean all keys, write `all: true` instead" $user.name) }}
{{- end }}
{{- end }}
{{- end }}
