{{- $names := list "cluster" "beginning" "nodes" "numbers" }}
{{- if (.Values.backups).repository }}
{{- $names = append $names "backups" }}
{{- end }}
{{- range $names }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ . }}
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
data:
  {{- include (print "seriatim.settings." .) $ | nindent 2 }}
{{- end }}
