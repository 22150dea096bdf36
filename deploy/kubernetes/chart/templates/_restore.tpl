{{/* Not empty during a restore, when only the nodes and the validators may use the ledger. */}}
{{- define "seriatim.restoring" -}}
{{ (.Values.restore).from }}{{ (.Values.restore).acceptState }}
{{- end }}

{{/*
Not empty while the other nodes must join the restored one. The Jobs in the cluster show whether a restore is in progress, and
values that would leave it too early are refused.
*/}}
{{- define "seriatim.joining" -}}
{{- if not (.Values.restore).from -}}
{{- $restore := lookup "batch/v1" "Job" .Release.Namespace "seriatim-restore" -}}
{{- $join := lookup "batch/v1" "Job" .Release.Namespace "seriatim-join" -}}
{{- $ready := lookup "apps/v1" "StatefulSet" .Release.Namespace "seriatim-node" | dig "status" "readyReplicas" 0 | int -}}
{{- $isJoining := and $join (not (dig "status" "succeeded" 0 $join)) (lt $ready (int .Values.nodes.count)) -}}
{{- $lacksHash := and .Values.governed (not (.Values.restore).acceptState) -}}
{{- $guide := "See \"Restore\" in deploy/kubernetes/README.md. To abandon the restore, delete the Job" -}}
{{- if and $restore (not (dig "status" "succeeded" 0 $restore)) -}}
  {{- fail (printf "the first node is not restored: wait for the Job, or repeat the first step if it has failed. %s seriatim-restore" $guide) -}}
{{- else if and $restore $lacksHash -}}
  {{- fail (printf "a restore is in progress: set restore.acceptState to the state hash in the Job's log. %s seriatim-restore" $guide) -}}
{{- else if and $isJoining $lacksHash (lt $ready 2) -}}
  {{- fail (printf "a restore is in progress: keep restore.acceptState until the governors have approved it and the nodes are ready. %s seriatim-join" $guide) -}}
{{- else if or (.Values.restore).acceptState $restore $isJoining -}}
true
{{- end -}}
{{- end -}}
{{- end }}

{{/* The number of node pods. They are stopped while the first node's volume is restored. */}}
{{- define "seriatim.replicas" -}}
{{ if (.Values.restore).from }}0{{ else }}{{ .Values.nodes.count }}{{ end }}
{{- end }}
