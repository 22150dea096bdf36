# Generated from the Helm chart by deploy/kubernetes/generate.py.
# The backup process downloads the provers' checkpoints.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-checkpoints
  labels:
    app.kubernetes.io/name: seriatim
spec:
  podSelector: {matchExpressions: [{key: app.kubernetes.io/component, operator: In, values: [prover]}]}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app.kubernetes.io/component: backups}}}]
      ports: [{port: 7480, protocol: TCP}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-checkpoint-downloads
  labels:
    app.kubernetes.io/name: seriatim
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/component: backups}
  policyTypes: [Egress]
  egress:
    - to: [{podSelector: {matchExpressions: [{key: app.kubernetes.io/component, operator: In, values: [prover]}]}}]
      ports: [{port: 7480, protocol: TCP}]
---
# Only the repository's users reach object storage. A network policy cannot select a host name, so any address is allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-backups
  labels:
    app.kubernetes.io/name: seriatim
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [backups, restore]}
  policyTypes: [Egress]
  egress:
    - ports:
        - {port: 443, protocol: TCP}
---
# A separate account, so that only the repository's users get the cloud identity that can access it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: seriatim-backups
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: backups
automountServiceAccountToken: false
---
# Records that the repository exists, so that an emptied bucket is reported instead of becoming a new repository.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: seriatim-backups
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: seriatim-backups
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: backups
  annotations:
    checkov.io/skip1: CKV_K8S_35=Storage clients read their credentials only from the environment
spec:
  replicas: 1
  revisionHistoryLimit: 5
  # A repository accepts only one writer at a time.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/component: backups}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: backups
        app.kubernetes.io/name: seriatim
    spec:
      serviceAccountName: seriatim-backups
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: backups
          image: seriatim:0.6.0
          resources:
            limits:
              cpu: "2"
              memory: 2Gi
            requests:
              cpu: 100m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [backups, run]
          envFrom:
            - configMapRef: {name: cluster}
            - configMapRef: {name: backups}
            - secretRef: {name: backup-storage}
          env:
            - name: SERIATIM_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: nodes, key: NODES}}
            - {name: SERIATIM_BACKUP_STATE_DIR, value: /var/lib/seriatim}
            # An unpacked snapshot does not fit into /tmp.
            - {name: TMPDIR, value: /var/lib/seriatim}
            - {name: SERIATIM_BACKUP_KEY_FILE, value: /keys/backup.key}
          # The backup process serves health checks and metrics without TLS.
          ports:
            - {name: http, containerPort: 7480}
          # Allows for slow storage, and for the lease of a writer that was killed.
          startupProbe:
            httpGet: {path: /health/startup, port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # The process is ready while the repository is up to date.
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /var/lib/seriatim}
            - {name: key, mountPath: /keys, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: seriatim-backups}
        - name: key
          secret: {secretName: backup-key, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
