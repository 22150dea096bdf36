# `seriatim init` writes the values for a new ledger, including its secrets: see deploy/kubernetes/README.md.
# The defaults match the overlay `production`, without monitoring and backups.
# Object names are fixed, because certificates and the membership contain them. Give each ledger its own namespace.

# The ledger's name. It must be unique and cannot change after the first start.
cluster: production
# Form a cluster if there is none. Once the cluster is up, set this to false unless `initializeUntil` is set.
initialize: true
# A UTC time, such as 2027-03-31T12:00:00Z, after which `initialize` has no effect. If it is set, changes of `initialize` and
# `nodes.members` apply at each node's next start instead of restarting the nodes.
initializeUntil: ""
# Whether the ledger has governors. A joining node then never accepts the ledger's state from a single member, and a
# restore cannot continue without its state hash.
governed: false

# Secrets to create, as {SECRET-NAME: {FILE: content}}. They survive `helm uninstall`. Any secret that the values below name
# can be listed here or created separately.
secrets: {}
# Install cluster-scoped admission policies that refuse to restart this ledger's nodes while too few are ready, and to stop voters.
rolloutGuard: false

image:
  repository: registry.example.com/seriatim
  # Default: the chart's appVersion.
  tag: ""
  # sha256:…, used instead of the tag.
  digest: ""
  pullPolicy: ""
# For example [{name: registry}].
imagePullSecrets: []

# Environment variables of nodes, validators, the prover, backups and the desk, such as SERIATIM_LOG or OTEL_EXPORTER_OTLP_ENDPOINT.
settings: {}
# Enable on IPv6-only clusters, and on dual-stack clusters with IPv6 first.
ipv6: false
# Let OpenShift choose the user and the group, and allow the port of its DNS pods.
openshift: false

serviceAccount:
  annotations: {}

nodes:
  # Run `seriatim admin join` after raising this, and `seriatim admin remove` before lowering it. Any governors must sign first.
  count: 5
  # The node ids of the initial Raft members, in pod order. Do not add nodes that join later.
  members: [1, 2, 3, 4, 5]
  # Node id overrides for use after a disk loss or a restore, for example {seriatim-node-2: 6}.
  numbers: {}
  # Whether a separate machine for each node is `required` or `preferred`. `affinity` replaces this rule.
  antiAffinity: required
  priorityClassName: seriatim-nodes
  # A PriorityClass is cluster-scoped, so set this to false for a second ledger.
  createPriorityClass: true
  persistence:
    # To change it later, follow "Enlarge the disks" in deploy/kubernetes/README.md.
    size: 200Gi
    storageClass: ""
  resources:
    requests: {cpu: "2", memory: 4Gi}
    limits: {cpu: "8", memory: 8Gi}
  # `validators`, `prover`, `backups`, `desk`, `admission` and `check` also accept the next six values and `priorityClassName`.
  extraEnv: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}

validators:
  # An existing secret with the file validator.key.
  keySecret: validator-key
  # For a fixed number of validators, make both bounds equal.
  autoscaling: {minReplicas: 3, maxReplicas: 20, targetCPUUtilizationPercentage: 70}
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {cpu: "4", memory: 1Gi}

prover:
  # An existing secret with the file prover.key.
  keySecret: prover-key
  # A secret with another prover.key runs a second prover, on another machine as `nodes.antiAffinity` specifies. Each recovers
  # from the other, so their TLS certificate must include the names seriatim-prover and seriatim-prover-2.
  secondKeySecret: ""
  # A secret with backup.key, and read-only storage variables in archive.env. If empty, provers use the backups' credentials.
  archiveSecret: ""
  persistence:
    size: 10Gi
    storageClass: ""
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {cpu: "2", memory: 4Gi}

# Continuous backups (docs/runbooks/backup-and-restore.md).
backups:
  # s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH, or a directory in /var/lib/seriatim, which is the backup
  # process's own volume. If empty, there are no backups.
  repository: ""
  # The intervals between snapshots and between copies of new batches, and the retention period ("" deletes nothing).
  every: 6h
  logEvery: 10s
  keep: 30days
  # `forever` or a period makes the repository the ledger's archive (docs/runbooks/archive.md). If it is in object storage, the
  # provers recover from it, and get the secrets, the service account and the egress rules below.
  keepLog: ""
  # The previous repository, whose log is copied, and whether it has another key, in the file previous-backup.key of `keySecret`.
  continueFrom: ""
  previousKey: false
  # A secret with the encryption key in the file backup.key. Keep a copy of the key outside the cluster. The secret is mounted at
  # /keys, and can also hold the files that storage variables name, as in AWS_CA_BUNDLE=/keys/ca.pem.
  keySecret: backup-key
  # A secret whose keys are environment variables, such as AWS_ACCESS_KEY_ID. It can be "" if the pod has a cloud identity.
  storageSecret: backup-storage
  # For a cloud identity, such as {eks.amazonaws.com/role-arn: …}. The account's name is seriatim-backups.
  serviceAccount:
    annotations: {}
  # The TCP ports that the process may connect to, at any address.
  egressPorts: [443]
  # Further egress rules in NetworkPolicy syntax, for example for an identity agent.
  extraEgress: []
  # Enlarge the volume if it holds the repository. Filling a gap in the archive also unpacks a snapshot here.
  persistence:
    size: 10Gi
    storageClass: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {cpu: "2", memory: 2Gi}

# The steps of a restore. Pass these values with --set, as in "Restore" in deploy/kubernetes/README.md.
restore:
  # The repository to restore the first node from. The nodes, the prover and backups are stopped while this is set.
  from: ""
  # The time or batch number to restore to. Default: the latest.
  until: ""
  # Keep the restored cluster closed until `seriatim admin resume`.
  hold: false
  # The state hash that the restore printed, if the ledger has governors. The prover and backups are stopped while this is set.
  acceptState: ""

# The JSON settlement API for one firm (docs/desk/overview.md).
desk:
  enabled: false
  # An existing secret with the file admin.token. If unset, the desk generates a token on its volume, which kubectl cannot copy.
  tokenSecret: ""
  # An existing secret with a file NAME.key for each party. If unset, the desk generates keys on its volume.
  keysSecret: ""
  persistence:
    size: 10Gi
    storageClass: ""
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {cpu: "2", memory: 2Gi}

# The Jobs that admit the validator and prover keys to the ledger, join the nodes after a restore, and check a new image.
admission:
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {cpu: 500m, memory: 256Mi}

# `helm test` runs `seriatim chaos check` (docs/operating/fault-testing.md), which writes permanent transactions.
check:
  # To enable the test, repeat the value of `cluster` here.
  cluster: ""
  duration: 10m
  # Built from the Dockerfile's `harness` target. Accepts the same fields as the top-level `image`.
  image:
    repository: registry.example.com/seriatim-harness
  # An existing PersistentVolumeClaim for the report and the histories. Without it, only the pod's log is kept.
  reportClaim: ""
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {cpu: "2", memory: 4Gi}

tls:
  # Without TLS, anybody who reaches a node can administer the cluster.
  enabled: true
  # Nodes and provers refuse callers without a certificate of the CA, except for health probes and metrics.
  requireClientCertificate: false
  # The secrets of all processes also contain the revocation list ca.crl.
  revocationList: false
  # Existing secrets, each containing ca.crt. Prometheus reads `authority`, which needs nothing else. `node` also contains
  # POD.crt and POD.key for each pod. The others also contain tls.crt and tls.key.
  secrets:
    node: node-tls
    validator: validator-tls
    prover: prover-tls
    backups: backups-tls
    desk: desk-tls
    operator: operator-tls
    auditor: auditor-tls
    authority: authority-tls
  # Get each pod's certificate from cert-manager's CSI driver. Only the `authority` secret is then used.
  certManager:
    enabled: false
    issuerRef: {name: seriatim, kind: Issuer, group: cert-manager.io}

# Access from outside the cluster. `loadBalancer`, `ingress` and `gateway` all use TLS passthrough.
external:
  # The host names that clients connect to. The nodes' TLS certificates must include them, which is automatic with cert-manager.
  grpcHost: ""
  httpHost: ""
loadBalancer:
  enabled: false
  # The networks of the clients, such as [192.0.2.0/24].
  sourceRanges: []
  className: ""
  annotations: {}
ingress:
  enabled: false
  className: nginx
  # The namespace of the controller's pods, which the network policy admits.
  controllerNamespace: ingress-nginx
  annotations:
    nginx.ingress.kubernetes.io/ssl-passthrough: "true"
gateway:
  enabled: false
  # Your Gateway. It needs a TLS listener in Passthrough mode that allows routes from this namespace.
  parentRefs: [{name: gateway, namespace: gateway}]
  # The namespace of the Gateway's proxy pods, which the network policy admits.
  controllerNamespace: gateway

networkPolicy:
  enabled: true

monitoring:
  # Monitors and alert rules for the Prometheus operator.
  enabled: false
  # Labels by which your Prometheus selects the monitors and rules, such as {release: kube-prometheus-stack}.
  labels: {}
  # The namespace of Prometheus and the trace collector, which the network policies admit.
  namespace: observability
  # Enable if Prometheus has an external `cluster` label, so that the monitors do not set their own.
  externalClusterLabel: false
