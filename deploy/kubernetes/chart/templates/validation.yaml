{{- /* Rules that involve several values. values.schema.json has the others. */ -}}
{{- $numbers := include "seriatim.settings.numbers" . | fromYaml -}}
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
{{- if and (or .loadBalancer.enabled .ingress.enabled .gateway.enabled) (not .tls.enabled) -}}
  {{- fail "access from outside needs tls.enabled: without it, every client can administer the cluster" -}}
{{- end -}}
{{- if and .loadBalancer.enabled (not .loadBalancer.sourceRanges) -}}
  {{- fail "list the clients' networks in loadBalancer.sourceRanges" -}}
{{- end -}}
{{- if and (or .ingress.enabled .gateway.enabled) (eq .external.grpcHost .external.httpHost) -}}
  {{- fail "set external.grpcHost, external.httpHost or both, to different names: the name selects the port" -}}
{{- end -}}
{{- end -}}
