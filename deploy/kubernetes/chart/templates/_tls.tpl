{{/* A probe's request. Arguments: the root, and the state. */}}
{{- define "seriatim.probe" -}}
httpGet: {path: /health/{{ last . }}, port: http{{ if (first .).Values.tls.enabled }}, scheme: HTTPS{{ end }}}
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
{{- if eq $role "node" -}}
{{- range list "${POD_NAME}.seriatim-nodes" "seriatim" -}}
{{- $names = concat $names (list . (print . ".${POD_NAMESPACE}.svc")) -}}
{{- end -}}
{{- $names = concat $names (list $values.external.grpcHost $values.external.httpHost) | compact | uniq -}}
{{- else if and (eq $role "prover") $values.prover.secondKeySecret -}}
{{- $names = concat $names (list "seriatim-prover" "seriatim-prover-2") -}}
{{- else if eq $role "desk" -}}
{{- $names = concat $names (list "seriatim-desk" "seriatim-desk.${POD_NAMESPACE}.svc") -}}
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
