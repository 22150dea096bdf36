{{- if .Values.networkPolicy.enabled }}
# Denies all traffic that is not listed. Clients are pods with the label `seriatim-client: "true"`, in this namespace or
# in one with the same label.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-default
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
  egress:
    # DNS at any address: the resolver may be a pod or a cache on the machine.
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    # Every pod calls nodes.
    - to:
        - podSelector:
            matchLabels: {app.kubernetes.io/component: node}
      ports: [{port: 7400, protocol: TCP}, {port: 7480, protocol: TCP}]
    # Clients in this namespace call the desk, whose own policy admits no other pod of this namespace.
    - to:
        - podSelector:
            matchLabels: {app.kubernetes.io/component: desk}
      ports: [{port: 7800, protocol: TCP}]
    # The trace collector.
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ .Values.monitoring.namespace }}}
      ports: [{port: 4317, protocol: TCP}]
    {{- if .Values.openshift }}
    # OpenShift's DNS pods listen on another port than their Service.
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: openshift-dns}
      ports: [{port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}]
    {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-nodes
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/component: node}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: [node, validator, {{ include "seriatim.provers" . }}, desk, backups, admission, workload]}
      ports: [{port: 7400, protocol: TCP}]
    # A support bundle made in one node's pod collects the metrics of all nodes, and a restore waits for a node's health.
    - from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: [node, admission]}
      ports: [{port: 7480, protocol: TCP}]
    - from:
        - podSelector:
            matchLabels: {seriatim-client: "true"}
        - namespaceSelector:
            matchLabels: {seriatim-client: "true"}
          podSelector:
            matchLabels: {seriatim-client: "true"}
      ports: [{port: 7400, protocol: TCP}, {port: 7480, protocol: TCP}]
  egress:
    - to:
        - podSelector:
            matchLabels: {app.kubernetes.io/component: validator}
      ports: [{port: 7400, protocol: TCP}]
    - to:
        - podSelector:
            matchLabels: {app.kubernetes.io/component: node}
      ports: [{port: 7480, protocol: TCP}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-validators
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/component: validator}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/component: node}
      ports: [{port: 7400, protocol: TCP}]
{{- if .Values.prover.secondKeySecret }}
---
# The provers download each other's checkpoints.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-provers
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
spec:
  {{- $provers := "{matchExpressions: [{key: app.kubernetes.io/component, operator: In, values: [prover, prover-2]}]}" }}
  podSelector: {{ $provers }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{podSelector: {{ $provers }}}]
      ports: [{port: 7480, protocol: TCP}]
  egress:
    - to: [{podSelector: {{ $provers }}}]
      ports: [{port: 7480, protocol: TCP}]
{{- end }}
---
# Prometheus scrapes these roles. The desk's own policy admits it too.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-metrics
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [node, validator, {{ include "seriatim.provers" . }}, backups]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ .Values.monitoring.namespace }}}
      ports: [{port: 7480, protocol: TCP}]
{{- end }}
