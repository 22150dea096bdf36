{{- $container := include "seriatim.container" (list $ .Values.admission) }}
{{- $running := lookup "apps/v1" "Deployment" .Release.Namespace "seriatim-prover" | dig "spec" "template" "spec" "containers" list }}
{{- if and $running (ne (first $running).image (fromYaml $container).image) }}
# Stops an upgrade before it changes anything, unless the new image starts. Provers and backups stop before their replacements
# start, so a wrong image would stop them all at once.
apiVersion: batch/v1
kind: Job
metadata:
  name: seriatim-image-check
  {{- include "seriatim.metadata" (list $ "image-check") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  # Less than Helm's default timeout.
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      {{- include "seriatim.podMetadata" (list $ "image-check" .Values.admission) | nindent 6 }}
    spec:
      {{- include "seriatim.pod" (list $ .Values.admission) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: version
          {{- $container | nindent 10 }}
          args: [--version]
{{- end }}
