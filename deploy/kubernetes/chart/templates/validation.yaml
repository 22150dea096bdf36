{{- /* Rules that involve several values. values.schema.json has the others. */ -}}
{{- $numbers := include "seriatim.settings.numbers" (dict "Values" (omit .Values "restore")) | fromYaml -}}
{{- with .Values -}}
{{- if gt (len .nodes.members) (int .nodes.count) -}}
  {{- fail "nodes.members lists more nodes than nodes.count: for three nodes, set it to [1, 2, 3]" -}}
{{- end -}}
{{- range keys .nodes.numbers -}}
  {{- if not (hasKey $numbers (print . ".toml")) -}}
    {{- fail (printf "nodes.numbers contains %s, which is not a node's pod" .) -}}
  {{- end -}}
{{- end -}}
{{- if ne (values $numbers | uniq | len) (len $numbers) -}}
  {{- fail "two pods have the same node id: give one of them an unused id in nodes.numbers" -}}
{{- end -}}
{{- if and .tls.certManager.enabled (not .tls.enabled) -}}
  {{- fail "tls.certManager needs tls.enabled" -}}
{{- end -}}
{{- if and (or .tls.requireClientCertificate .tls.revocationList) (not .tls.enabled) -}}
  {{- fail "tls.requireClientCertificate and tls.revocationList need tls.enabled" -}}
{{- end -}}
{{- if and .tls.revocationList .tls.certManager.enabled -}}
  {{- fail "cert-manager's driver mounts no revocation list: unset tls.revocationList, and use short-lived certificates" -}}
{{- end -}}
{{- if and (or .loadBalancer.enabled .ingress.enabled .gateway.enabled) (not .tls.enabled) -}}
  {{- fail "access from outside needs tls.enabled: without it, every client can administer the cluster" -}}
{{- end -}}
{{- if and .loadBalancer.enabled (not .loadBalancer.sourceRanges) -}}
  {{- fail "list the clients' networks in loadBalancer.sourceRanges" -}}
{{- end -}}
{{- if and (or .ingress.enabled .gateway.enabled) (eq .external.grpcHost .external.httpHost) -}}
  {{- fail "set external.grpcHost, external.httpHost or both, to different names: the name selects the port" -}}
{{- end -}}
{{- $certificates := get (.secrets | default dict) .tls.secrets.node -}}
{{- if and $certificates .tls.enabled (not .tls.certManager.enabled) -}}
  {{- range keys $numbers | sortAlpha -}}
    {{- $pod := trimSuffix ".toml" . -}}
    {{- if not (and (hasKey $certificates (print $pod ".crt")) (hasKey $certificates (print $pod ".key"))) -}}
      {{- fail (printf "`secrets` has no TLS certificate and key for %s: lower nodes.count, or add the node with `seriatim init --node-ids`" $pod) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if eq .prover.keySecret (.prover.secondKeySecret | default "") -}}
  {{- fail "two provers must not share a key: name another secret in prover.secondKeySecret" -}}
{{- end -}}
{{- if and (.backups).continueFrom (not .backups.keepLog) -}}
  {{- fail "the log of backups.continueFrom would expire with the snapshots: set backups.keepLog" -}}
{{- end -}}
{{- if (.restore).from -}}
  {{- if not (.backups).repository -}}
    {{- fail "restore.from uses the key and the credentials of `backups`: set backups.repository to a new repository" -}}
  {{- else if eq (trimSuffix "/" .restore.from) (trimSuffix "/" .backups.repository) -}}
    {{- fail "the old repository refuses a restored ledger: set backups.repository to a new one, or pass it to `seriatim init --backups`" -}}
  {{- else if or .initialize (ne (len .nodes.numbers) (int .nodes.count)) -}}
    {{- fail "a restore needs `initialize: false` and an unused id for every pod in nodes.numbers: run `seriatim init --node-ids`" -}}
  {{- else if .restore.acceptState -}}
    {{- fail "restore.from keeps the nodes stopped, and restore.acceptState starts them: set one at a time" -}}
  {{- end -}}
{{- else if or (.restore).until (.restore).hold -}}
  {{- fail "restore.until and restore.hold need restore.from" -}}
{{- end -}}
{{- end -}}
