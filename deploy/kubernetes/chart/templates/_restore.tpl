{{/* Not empty during a restore, when only the nodes and the validators may use the ledger. */}}
{{- define "seriatim.restoring" -}}
{{ (.Values.restore).from }}{{ (.Values.restore).acceptState }}
{{- end }}

{{/*
Not empty while the other nodes must join the restored one. The Jobs in the cluster show whether a restore is in progress, and
values that would leave it too early are refused.
*/}}
{{- define "seriatim.joining" -}}
{{- $ready := lookup "apps/v1" "StatefulSet" .Release.Namespace "seriatim-node" | dig "status" "readyReplicas" 0 | int -}}
{{- $guide := "See \"Restore\" in deploy/kubernetes/README.md" -}}
{{- if and $ready (or (.Values.restore).from (include "seriatim.renumbersAll" .)) -}}
  {{- fail (printf "these values are for a restore, but the nodes are running. Follow the whole first step, which deletes their volumes, or put the nodes' ids back. %s" $guide) -}}
{{- else if not (.Values.restore).from -}}
{{- /* While nodes run, the Job can only be one that a rollback has recreated. */ -}}
{{- $restore := and (not $ready) (lookup "batch/v1" "Job" .Release.Namespace "seriatim-restore") -}}
{{- $join := lookup "batch/v1" "Job" .Release.Namespace "seriatim-join" -}}
{{- $isJoining := and $join (not (dig "status" "succeeded" 0 $join)) (lt $ready (int .Values.nodes.count)) -}}
{{- $lacksHash := and .Values.governed (not (.Values.restore).acceptState) -}}
{{- $abandon := printf "%s. To abandon the restore, annotate the StatefulSet with seriatim/force-rollout=true and delete the Job" $guide -}}
{{- if and $restore (not (dig "status" "succeeded" 0 $restore)) -}}
  {{- fail (printf "the first node is not restored: wait for the Job, or read its log if it has failed. %s seriatim-restore" $abandon) -}}
{{- else if and $restore $lacksHash -}}
  {{- fail (printf "a restore is in progress: set restore.acceptState to the state hash in the Job's log. %s seriatim-restore" $abandon) -}}
{{- else if and $isJoining $lacksHash (lt $ready 2) -}}
  {{- fail (printf "a restore is in progress: keep restore.acceptState until the governors have approved it and the nodes are ready. %s seriatim-join" $abandon) -}}
{{- else if and (.Values.restore).acceptState (not $join) (gt $ready 1) -}}
  {{- fail "no restore is in progress: remove restore.acceptState, which would stop the provers and backups" -}}
{{- else if or (.Values.restore).acceptState $restore $isJoining -}}
true
{{- end -}}
{{- end -}}
{{- end }}

{{/* Not empty if no pod keeps the node id that it has in the cluster. */}}
{{- define "seriatim.renumbersAll" -}}
{{- $current := lookup "v1" "ConfigMap" .Release.Namespace "numbers" | dig "data" dict -}}
{{- $keepsOne := empty $current -}}
{{- range $file, $content := include "seriatim.settings.numbers" . | fromYaml -}}
{{- $keepsOne = or $keepsOne (eq $content (get $current $file)) -}}
{{- end -}}
{{- if not $keepsOne }}true{{ end -}}
{{- end }}

{{/* The number of node pods. They are stopped while the first node's volume is restored. */}}
{{- define "seriatim.replicas" -}}
{{ if (.Values.restore).from }}0{{ else }}{{ .Values.nodes.count }}{{ end }}
{{- end }}
