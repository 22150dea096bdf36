{{/* An endpoint of a monitor. Arguments: the root, and whether the process serves TLS. */}}
{{- define "seriatim.scrape" -}}
{{- $values := (first .).Values -}}
- port: http
  interval: 15s
  {{- if last . }}
  scheme: https
  # Prometheus scrapes pod IPs, which are unknown when certificates are issued. Every certificate is valid for localhost.
  tlsConfig: {ca: {secret: {name: {{ $values.tls.secrets.authority }}, key: ca.crt}}, serverName: localhost}
  {{- end }}
  relabelings:
    - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
      targetLabel: component
    {{- if $values.prover.secondKeySecret }}
    - {sourceLabels: [component], regex: prover-2, targetLabel: component, replacement: prover}
    {{- end }}
    {{- if not $values.monitoring.externalClusterLabel }}
    - sourceLabels: [__meta_kubernetes_namespace]
      targetLabel: cluster
    {{- end }}
    # The pod's name stays the same when its address changes.
    - sourceLabels: [__meta_kubernetes_pod_name]
      targetLabel: instance
{{- end }}
{{- if .Values.monitoring.enabled }}
# For the Prometheus operator. Nodes, validators, provers and desks serve /metrics on their port `http`.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: seriatim-workers
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [validator, {{ include "seriatim.provers" . }}, desk]}
  podMetricsEndpoints:
    {{- include "seriatim.scrape" (list $ .Values.tls.enabled) | nindent 4 }}
---
# The backup process serves its metrics without TLS.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: seriatim-backups
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/component: backups}
  podMetricsEndpoints:
    {{- include "seriatim.scrape" (list $ false) | nindent 4 }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: seriatim-nodes
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/component: node}
  endpoints:
    {{- include "seriatim.scrape" (list $ .Values.tls.enabled) | nindent 4 }}
---
# The rules of deploy/observability/alerts.yml.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: seriatim
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- regexReplaceAll "^(#.*\n)+" (.Files.Get "files/alerts.yml") "" | trim | nindent 2 }}
{{- end }}
