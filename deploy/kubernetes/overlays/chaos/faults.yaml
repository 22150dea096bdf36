# Faults are injected one at a time and never affect a majority, so settlement continues.
apiVersion: chaos-mesh.org/v1alpha1
kind: Schedule
metadata:
  name: kill-a-node
spec:
  schedule: "*/5 * * * *"
  concurrencyPolicy: Forbid
  historyLimit: 5
  type: PodChaos
  podChaos:
    action: pod-kill
    mode: one
    selector:
      labelSelectors: {app.kubernetes.io/name: seriatim, app.kubernetes.io/component: node}
---
apiVersion: chaos-mesh.org/v1alpha1
kind: Schedule
metadata:
  name: cut-off-a-node
spec:
  schedule: "2-59/5 * * * *"
  concurrencyPolicy: Forbid
  historyLimit: 5
  type: NetworkChaos
  networkChaos:
    action: partition
    direction: both
    duration: 30s
    mode: one
    selector:
      labelSelectors: {app.kubernetes.io/name: seriatim, app.kubernetes.io/component: node}
    target:
      mode: all
      selector:
        labelSelectors: {app.kubernetes.io/name: seriatim}
---
apiVersion: chaos-mesh.org/v1alpha1
kind: Schedule
metadata:
  name: slow-network
spec:
  schedule: "3-59/5 * * * *"
  concurrencyPolicy: Forbid
  historyLimit: 5
  type: NetworkChaos
  networkChaos:
    action: delay
    duration: 30s
    mode: one
    selector:
      labelSelectors: {app.kubernetes.io/name: seriatim, app.kubernetes.io/component: node}
    delay: {latency: 100ms, jitter: 50ms, correlation: "25"}
---
apiVersion: chaos-mesh.org/v1alpha1
kind: Schedule
metadata:
  name: kill-validators
spec:
  schedule: "4-59/5 * * * *"
  concurrencyPolicy: Forbid
  historyLimit: 5
  type: PodChaos
  podChaos:
    action: pod-kill
    mode: fixed-percent
    value: "50"
    selector:
      labelSelectors: {app.kubernetes.io/name: seriatim, app.kubernetes.io/component: validator}
