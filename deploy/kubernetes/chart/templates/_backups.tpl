{{/* The settings of the backup process. */}}
{{- define "seriatim.settings.backups" -}}
{{- with .Values.backups -}}
SERIATIM_BACKUP_REPOSITORY: {{ quote .repository }}
SERIATIM_BACKUP_EVERY: {{ quote .every }}
SERIATIM_BACKUP_LOG_EVERY: {{ quote .logEvery }}
{{- with .keep }}
SERIATIM_BACKUP_KEEP: {{ quote . }}
{{- end }}
{{- with .keepLog }}
SERIATIM_BACKUP_KEEP_LOG: {{ quote . }}
{{- end }}
{{- with .continueFrom }}
SERIATIM_BACKUP_CONTINUE_FROM: {{ quote . }}
{{- end }}
{{- if .previousKey }}
SERIATIM_BACKUP_PREVIOUS_KEY_FILE: /keys/previous-backup.key
{{- end }}
{{- end }}
{{- end }}

{{/* The storage credentials, if this release manages them. A process reads them only when it starts. */}}
{{- define "seriatim.settings.storage" -}}
{{ get (.Values.secrets | default dict) .Values.backups.storageSecret | toYaml }}
{{- end }}

{{/* The archive's location, if the provers can reach it. They cannot mount the backup process's volume. */}}
{{- define "seriatim.archive" -}}
{{- if and (.Values.backups).keepLog (contains "://" .Values.backups.repository) }}{{ .Values.backups.repository }}{{ end }}
{{- end }}
