{{/* An object's namespace and labels. Arguments: the root, and the component or "". */}}
{{- define "seriatim.metadata" -}}
{{- $root := first . -}}
{{- if not $root.Values.forKustomize -}}
namespace: {{ $root.Release.Namespace | quote }}
{{ end -}}
labels:
  app.kubernetes.io/name: seriatim
  {{- with last . }}
  app.kubernetes.io/component: {{ . }}
  {{- end }}
  {{- if not $root.Values.forKustomize }}
  app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
  helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" }}
  {{- end }}
{{- end }}

{{/*
A pod's labels and annotations. Arguments: the root, the component, its values, and the ConfigMaps whose change restarts it.
The chart's version is left out, so that a new version alone restarts nothing.
*/}}
{{- define "seriatim.podMetadata" -}}
{{- $root := first . -}}
{{- $own := index . 2 -}}
{{- $labels := dict "app.kubernetes.io/name" "seriatim" "app.kubernetes.io/component" (index . 1) -}}
{{- $annotations := deepCopy ($own.podAnnotations | default dict) -}}
{{- if not $root.Values.forKustomize -}}
{{- range slice . 3 -}}
{{- $_ := set $annotations (print "checksum/" .) (include (print "seriatim.settings." .) $root | sha256sum) -}}
{{- end -}}
{{- end -}}
labels:
  {{- merge $labels ($own.podLabels | default dict) | toYaml | nindent 2 }}
{{- with $annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The fields that all pods have. Arguments: the root, and the component's values. Readers of the repository have their own account. */}}
{{- define "seriatim.pod" -}}
{{- $values := (first .).Values -}}
{{- $own := last . -}}
serviceAccountName: seriatim{{ if hasKey $own "serviceAccount" }}-backups{{ end }}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with $values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $field := list "priorityClassName" "nodeSelector" "tolerations" "affinity" }}
{{- with get $own $field }}
{{ dict $field . | toYaml }}
{{- end }}
{{- end }}
securityContext:
  runAsNonRoot: true
  {{- if not $values.openshift }}
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  {{- end }}
  {{- if $own.persistence }}
  fsGroupChangePolicy: OnRootMismatch
  {{- end }}
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* The fields that all containers have. Arguments: the root, and the component's values. */}}
{{- define "seriatim.container" -}}
{{- $root := first . -}}
{{- with (last .).image | default $root.Values.image -}}
image: {{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $root.Chart.AppVersion }}{{ end }}
{{- with .pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}
resources:
  {{- toYaml (last .).resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* A claim's spec. Argument: a `persistence` of the values. */}}
{{- define "seriatim.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClass }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ .size }}}
{{- end }}

{{/* The provers' components. Each has its own, because the first Deployment's selector cannot change. */}}
{{- define "seriatim.provers" -}}
prover{{ if .Values.prover.secondKeySecret }}, prover-2{{ end }}
{{- end }}

{{/* The `env` and `volumeMounts` of a container that runs an operator's command. Arguments: the root, and a node's address. */}}
{{- define "seriatim.operator" -}}
{{- $values := (first .).Values -}}
env:
  - {name: SERIATIM_ENDPOINTS, value: {{ last . | quote }}}
  {{- if $values.tls.enabled }}
  {{- include "seriatim.tlsEnv" "/tls/tls" | nindent 2 }}
  {{- end }}
  {{- with $values.admission.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
volumeMounts:
  {{- if $values.tls.enabled }}
  - {name: tls, mountPath: /tls, readOnly: true}
  {{- end }}
{{- end }}

{{/* Not empty if Helm installs the chart itself. `helm template` cannot read the cluster. */}}
{{- define "seriatim.isRelease" -}}
{{- if lookup "batch/v1" "Job" .Release.Namespace "" }}true{{ end }}
{{- end }}
