{{- if include "seriatim.joining" . }}
{{- $first := "seriatim-node-1.seriatim-nodes" }}
{{- /* The restored node becomes ready when any governors have approved the restore, which can take days. */}}
{{- $steps := list (dict "name" "approval" "args" (list "health" "ready" (printf "--http=%s:7480" $first) "--timeout=30days")) }}
{{- range $index := untilStep 2 (add1 .Values.nodes.count | int) 1 }}
{{- $pod := printf "seriatim-node-%d" $index }}
{{- $id := get $.Values.nodes.numbers $pod | default $index | int | toString }}
{{- $steps = append $steps (dict "name" $pod "args" (list "admin" "join" $id (print $pod ".seriatim-nodes:7400"))) }}
{{- end }}
# Joins the other nodes to the restored node, one at a time. Every step is safe to repeat.
apiVersion: batch/v1
kind: Job
metadata:
  name: seriatim-join
  {{- include "seriatim.metadata" (list $ "admission") | nindent 2 }}
spec:
  backoffLimit: 1000
  template:
    metadata:
      {{- include "seriatim.podMetadata" (list $ "admission" .Values.admission) | nindent 6 }}
    spec:
      {{- include "seriatim.pod" (list $ .Values.admission) | nindent 6 }}
      restartPolicy: OnFailure
      initContainers:
      {{- range $index, $step := $steps }}
      {{- if eq (add1 $index) (len $steps) }}
      containers:
      {{- end }}
        - name: {{ $step.name }}
          {{- include "seriatim.container" (list $ $.Values.admission) | nindent 10 }}
          args: {{ toJson $step.args }}
          {{- include "seriatim.operator" (list $ (print $first ":7400")) | nindent 10 }}
      {{- end }}
      {{- if .Values.tls.enabled }}
      volumes:
        - name: tls
          {{- include "seriatim.tlsSource" (list $ "operator") | nindent 10 }}
      {{- end }}
{{- end }}
