{{/* A probe's request. Arguments: the root, and the state. */}}
{{- define "seriatim.probe" -}}
httpGet: {path: /health/{{ last . }}, port: http{{ if (first .).Values.tls.enabled }}, scheme: HTTPS{{ end }}}
{{- end }}

{{/*
The application protocol of a Service's port `http`. A service mesh would otherwise conclude from the name that the port carries
plain text. The names cannot change, because monitors and routes select them.
*/}}
{{- define "seriatim.httpProtocol" -}}
{{ .Values.tls.enabled | ternary "https" "http" }}
{{- end }}

{{/* The ports of a Service that selects the nodes. */}}
{{- define "seriatim.nodePorts" -}}
- {name: grpc, port: 7400, targetPort: grpc, appProtocol: {{ .Values.tls.enabled | ternary "https" "kubernetes.io/h2c" }}}
- {name: http, port: 7480, targetPort: http, appProtocol: {{ include "seriatim.httpProtocol" . }}}
{{- end }}

{{/* The variables that name a process's certificate. Argument: its path without the extension. */}}
{{- define "seriatim.tlsEnv" -}}
- {name: SERIATIM_TLS_CA, value: {{ dir . }}/ca.crt}
- {name: SERIATIM_TLS_CERTIFICATE, value: {{ . }}.crt}
- {name: SERIATIM_TLS_KEY, value: {{ . }}.key}
{{- end }}

{{/* The source of a volume with a certificate. Arguments: the root, and the role, such as `prover` or `node/6`. */}}
{{- define "seriatim.tlsSource" -}}
{{- $values := (first .).Values -}}
{{- $role := last . | splitList "/" | first -}}
{{- /* The backup process has its own secret, but an operator's rights. */ -}}
{{- $identity := eq $role "backups" | ternary "operator" (last .) -}}
{{- if $values.tls.certManager.enabled -}}
{{- /* Prometheus and commands inside the pod call localhost. */ -}}
{{- $names := list "localhost" -}}
{{- $services := dict "node" (list "${POD_NAME}.seriatim-nodes" "seriatim") "desk" (list "seriatim-desk") -}}
{{- if $values.prover.secondKeySecret -}}
{{- $_ := set $services "prover" (list "seriatim-prover" "seriatim-prover-2") -}}
{{- end -}}
{{- range $service := get $services $role | default list -}}
{{- range list "" ".${POD_NAMESPACE}" ".${POD_NAMESPACE}.svc" ".${POD_NAMESPACE}.svc.cluster.local" -}}
{{- $names = append $names (print $service .) -}}
{{- end -}}
{{- end -}}
{{- if eq $role "node" -}}
{{- $names = concat $names (list $values.external.grpcHost $values.external.httpHost) | compact | uniq -}}
{{- end -}}
csi:
  driver: csi.cert-manager.io
  readOnly: true
  volumeAttributes:
    {{- range $field, $value := $values.tls.certManager.issuerRef }}
    csi.cert-manager.io/issuer-{{ $field }}: {{ quote $value }}
    {{- end }}
    csi.cert-manager.io/common-name: ${POD_NAME}
    csi.cert-manager.io/uri-sans: seriatim://role/{{ $identity }}
    csi.cert-manager.io/key-encoding: PKCS8
    {{- if eq $identity "operator" "auditor" }}
    csi.cert-manager.io/key-usages: digital signature,client auth
    {{- else }}
    csi.cert-manager.io/key-usages: digital signature,client auth,server auth
    csi.cert-manager.io/dns-names: {{ join "," $names }}
    csi.cert-manager.io/ip-sans: 127.0.0.1,::1
    {{- end }}
    {{- /* Without this attribute the files belong to group 0, in which OpenShift runs its users. */}}
    {{- if not $values.openshift }}
    csi.cert-manager.io/fs-group: "65532"
    {{- end }}
{{- else -}}
secret: {secretName: {{ get $values.tls.secrets $role }}, defaultMode: 0440}
{{- end }}
{{- end }}
