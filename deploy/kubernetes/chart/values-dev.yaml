# A small cluster without TLS on one machine, like the overlay `dev`. It needs the secrets validator-key, prover-key
# and desk-token.
cluster: dev
image: {repository: seriatim, tag: local}
tls: {enabled: false}
nodes:
  count: 3
  members: [1, 2, 3]
  antiAffinity: preferred
  priorityClassName: ""
  createPriorityClass: false
  persistence: {size: 2Gi}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {cpu: "2", memory: 2Gi}
validators:
  autoscaling: {maxReplicas: 10}
  resources: &small
    requests: {cpu: 100m, memory: 128Mi}
    limits: {cpu: "1", memory: 2Gi}
prover:
  persistence: {size: 1Gi}
  resources: *small
desk:
  enabled: true
  tokenSecret: desk-token
  persistence: {size: 1Gi}
  resources: *small
check:
  duration: 3m
  image: {repository: seriatim-harness, tag: local}
  resources: *small
