{{- if not (include "seriatim.restoring" .) -}}
# Admits the validators' and the prover's keys to the ledger. It waits for the cluster, and is safe to repeat.
{{- /*
A Job cannot change, so each Helm revision has its own. It is not a Helm hook: `--wait` runs hooks after the validators are
ready, and they are ready only after this Job.
*/}}
apiVersion: batch/v1
kind: Job
metadata:
  name: seriatim-admission{{ if not .Values.forKustomize }}-{{ .Release.Revision }}{{ end }}
  {{- include "seriatim.metadata" (list $ "admission") | nindent 2 }}
  annotations:
    # Argo CD runs a hook once per sync, and does not recreate it in between.
    argocd.argoproj.io/hook: Sync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation
spec:
  backoffLimit: 60
  {{- if .Values.forKustomize }}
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
          env:
            # The Service instead of a list of nodes, so that growing the cluster does not change the Job.
            - {name: SERIATIM_ENDPOINTS, value: "seriatim:7400"}
            {{- if $.Values.tls.enabled }}
            {{- include "seriatim.tlsEnv" "/tls/tls" | nindent 12 }}
            {{- end }}
            {{- with $.Values.admission.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          volumeMounts:
            - {name: {{ $key }}-key, mountPath: /keys/{{ $role }}, readOnly: true}
            {{- if $.Values.tls.enabled }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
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
