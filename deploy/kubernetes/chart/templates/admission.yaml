{{- if not (include "seriatim.restoring" .) -}}
# Admits the validators' and the prover's keys to the ledger. It waits for the cluster, and is safe to repeat.
{{- /*
A Job cannot change, so each Helm revision has its own. It is not a Helm hook: `--wait` runs hooks after the validators are
ready, and they are ready only after this Job. `helm template` has no revisions, so a hash of its input takes their place.
*/}}
{{- $isRelease := include "seriatim.isRelease" . }}
{{- $suffix := $isRelease | empty | ternary (list .Values .Chart | toJson | sha256sum | trunc 10) .Release.Revision }}
apiVersion: batch/v1
kind: Job
metadata:
  name: seriatim-admission{{ if not .Values.forKustomize }}-{{ $suffix }}{{ end }}
  {{- include "seriatim.metadata" (list $ "admission") | nindent 2 }}
  annotations:
    # Argo CD runs a hook once per sync, and does not recreate it in between.
    argocd.argoproj.io/hook: Sync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation
spec:
  backoffLimit: 60
  {{- if not $isRelease }}
  # `kubectl apply` cannot modify a Job, so the finished Job is deleted to allow the next one.
  ttlSecondsAfterFinished: 60
  {{- end }}
  template:
    metadata:
      {{- include "seriatim.podMetadata" (list $ "admission" .Values.admission) | nindent 6 }}
    spec:
      {{- include "seriatim.pod" (list $ .Values.admission) | nindent 6 }}
      restartPolicy: OnFailure
      {{- range $key := include "seriatim.provers" . | splitList ", " | concat (list "validator") }}
      {{- $role := trimSuffix "-2" $key }}
      {{- if eq $key $role }}
      {{ eq $role "validator" | ternary "initContainers" "containers" }}:
      {{- end }}
        - name: {{ $role }}s{{ trimPrefix $role $key }}
          {{- include "seriatim.container" (list $ $.Values.admission) | nindent 10 }}
          args: [admin, add-{{ $role }}, --patience, 30min, --key-file, /keys/{{ $role }}/{{ $role }}.key]
          {{- /* The Service instead of a list of nodes, so that growing the cluster does not change the Job. */}}
          {{- include "seriatim.operator" (list $ "seriatim:7400") | nindent 10 }}
            - {name: {{ $key }}-key, mountPath: /keys/{{ $role }}, readOnly: true}
      {{- end }}
      volumes:
        - name: validator-key
          secret: {secretName: {{ .Values.validators.keySecret }}, defaultMode: 0440}
        - name: prover-key
          secret: {secretName: {{ .Values.prover.keySecret }}, defaultMode: 0440}
        {{- with .Values.prover.secondKeySecret }}
        - name: prover-2-key
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- if .Values.tls.enabled }}
        - name: tls
          {{- include "seriatim.tlsSource" (list $ "operator") | nindent 10 }}
        {{- end }}
{{- end }}
