{{/* The pod that runs `seriatim chaos check`. */}}
{{- define "seriatim.check" -}}
{{ include "seriatim.pod" (list $ .Values.check) }}
restartPolicy: Never
containers:
  - name: check
    {{- include "seriatim.container" (list $ .Values.check) | nindent 4 }}
    args:
      - chaos
      - check
      - {{ print "--cluster=" .Values.check.cluster | quote }}
      - --duration={{ .Values.check.duration }}
    env:
      - name: SERIATIM_ENDPOINTS
        value: {{ (include "seriatim.settings.nodes" $ | fromYaml).NODES }}
      {{- if .Values.tls.enabled }}
      {{- include "seriatim.tlsEnv" "/tls/tls" | nindent 6 }}
      {{- end }}
      {{- with .Values.check.extraEnv }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    volumeMounts:
      - {name: reports, mountPath: /var/lib/seriatim}
      {{- if .Values.tls.enabled }}
      - {name: tls, mountPath: /tls, readOnly: true}
      {{- end }}
volumes:
  - name: reports
    {{- with .Values.check.reportClaim }}
    persistentVolumeClaim: {claimName: {{ . }}}
    {{- else }}
    emptyDir: {}
    {{- end }}
  {{- if .Values.tls.enabled }}
  - name: tls
    {{- include "seriatim.tlsSource" (list $ "auditor") | nindent 4 }}
  {{- end }}
{{- end }}

{{- if not (.Values.check).cluster }}
{{- else if ne .Values.check.cluster .Values.cluster }}
{{- fail "check.cluster must repeat the value of `cluster`, to confirm that the test may write permanent transactions" }}
{{- else if .Values.forKustomize }}
# Runs `seriatim chaos check` once. It is not part of the overlay: see "Run a fault test" in deploy/kubernetes/README.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Values.check.reportClaim }}
  {{- include "seriatim.metadata" (list $ "workload") | nindent 2 }}
spec:
  {{- include "seriatim.claim" (dict "size" "5Gi") | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: seriatim-check
  {{- include "seriatim.metadata" (list $ "workload") | nindent 2 }}
spec:
  # A second attempt that passes would hide a violation.
  backoffLimit: 0
  template:
    metadata:
      {{- include "seriatim.podMetadata" (list $ "workload" .Values.check) | nindent 6 }}
    spec:
      {{- include "seriatim.check" $ | nindent 6 }}
{{- else }}
{{- $metadata := include "seriatim.podMetadata" (list $ "workload" .Values.check) | fromYaml }}
# A Pod instead of a Job, because `helm test --logs` prints only the logs of Pods.
apiVersion: v1
kind: Pod
metadata:
  name: seriatim-check
  namespace: {{ .Release.Namespace | quote }}
  {{- merge (dict "annotations" (dict "helm.sh/hook" "test")) $metadata | toYaml | nindent 2 }}
spec:
  {{- include "seriatim.check" $ | nindent 2 }}
{{- end }}
