{{- range $name, $files := .Values.secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ quote $name }}
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
  # The volumes survive an uninstall, and so must the keys that belong to them.
  annotations: {helm.sh/resource-policy: keep}
type: Opaque
{{- with $files }}
data:
  {{- range $file, $content := . }}
  {{ quote $file }}: {{ b64enc $content | quote }}
  {{- end }}
{{- end }}
{{- end }}
