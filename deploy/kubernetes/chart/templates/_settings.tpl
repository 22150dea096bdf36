{{/* The settings of every process. */}}
{{- define "seriatim.settings.cluster" -}}
{{- $settings := merge (dict "SERIATIM_CLUSTER" .Values.cluster) .Values.settings (dict "SERIATIM_LOG_FORMAT" "json") -}}
{{- if .Values.ipv6 -}}
{{- $settings = merge $settings (dict "SERIATIM_LISTEN" "[::]:7400" "SERIATIM_HTTP_LISTEN" "[::]:7480") -}}
{{- end -}}
{{- if .Values.tls.requireClientCertificate -}}
{{- $_ := set $settings "SERIATIM_REQUIRE_CLIENT_CERTIFICATE" "true" -}}
{{- end -}}
{{- if .Values.tls.revocationList -}}
{{- $_ := set $settings "SERIATIM_TLS_CRL" "/tls/ca.crl" -}}
{{- end -}}
{{ toYaml $settings }}
{{- end }}

{{/* The first members, and whether they may form a cluster. */}}
{{- define "seriatim.settings.beginning" -}}
{{- $members := list -}}
{{- range $index, $number := .Values.nodes.members -}}
{{- $members = append $members (printf "%d=seriatim-node-%d.seriatim-nodes:7400" (int $number) (add1 $index)) -}}
{{- end -}}
SERIATIM_MEMBERS: {{ join "," $members }}
SERIATIM_INITIALIZE: {{ quote .Values.initialize }}
{{- if .Values.governed }}
SERIATIM_GOVERNED: "true"
{{- end }}
{{- with .Values.initializeUntil }}
SERIATIM_INITIALIZE_UNTIL: {{ quote . }}
{{- end }}
{{- end }}

{{/* The addresses of all nodes, for validators, provers and desks. */}}
{{- define "seriatim.settings.nodes" -}}
{{- $addresses := list -}}
{{- range until (int .Values.nodes.count) -}}
{{- $addresses = append $addresses (printf "seriatim-node-%d.seriatim-nodes:7400" (add1 .)) -}}
{{- end -}}
NODES: {{ join "," $addresses }}
{{- end }}

{{/* Each pod's node number. A change concerns one pod, so it restarts none. */}}
{{- define "seriatim.settings.numbers" -}}
{{- $files := dict -}}
{{- range until (int .Values.nodes.count) -}}
{{- $pod := printf "seriatim-node-%d" (add1 .) -}}
{{- $_ := set $files (print $pod ".toml") (printf "id = %d" (get $.Values.nodes.numbers $pod | default (add1 .) | int)) -}}
{{- end -}}
{{- /* Only the second node needs the hash. Two members co-sign the state for the later ones. */ -}}
{{- with (.Values.restore).acceptState -}}
{{- $_ := set $files "seriatim-node-2.toml" (printf "%s\naccept-state = %q" (get $files "seriatim-node-2.toml") .) -}}
{{- end -}}
{{ toYaml $files }}
{{- end }}
