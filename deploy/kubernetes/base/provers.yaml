# Generated from the Helm chart by deploy/kubernetes/generate.py.
# Stores the prover checkpoint, so that the prover need not reread the whole ledger after a restart.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: seriatim-prover
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: prover
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: seriatim-prover
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: prover
spec:
  replicas: 1
  revisionHistoryLimit: 5
  # Two provers must never share a key or a disk.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/component: prover}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: prover
        app.kubernetes.io/name: seriatim
    spec:
      serviceAccountName: seriatim
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # The prover writes a checkpoint when it stops.
      terminationGracePeriodSeconds: 60
      containers:
        - name: prover
          image: seriatim:0.6.0
          resources:
            limits:
              cpu: "2"
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [prover]
          envFrom:
            - configMapRef: {name: cluster}
          env:
            - name: SERIATIM_NODES
              valueFrom: {configMapKeyRef: {name: nodes, key: NODES}}
            - {name: SERIATIM_KEY_FILE, value: /keys/prover.key}
          ports:
            - {name: http, containerPort: 7480}
          startupProbe:
            httpGet: {path: /health/startup, port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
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
          persistentVolumeClaim: {claimName: seriatim-prover}
        - name: key
          secret: {secretName: prover-key, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
