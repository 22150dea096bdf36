# Generated from the Helm chart by deploy/kubernetes/generate.py.
# Only clients and Prometheus reach the desk.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-desk
  labels:
    app.kubernetes.io/name: seriatim
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/component: desk}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {seriatim-client: "true"}
        - namespaceSelector:
            matchLabels: {seriatim-client: "true"}
          podSelector:
            matchLabels: {seriatim-client: "true"}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: observability}
      ports: [{port: 7800, protocol: TCP}]
---
apiVersion: v1
kind: Service
metadata:
  name: seriatim-desk
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: desk
spec:
  selector: {app.kubernetes.io/component: desk}
  ports:
    - {name: http, port: 7800, targetPort: http, appProtocol: http}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: seriatim-desk
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: desk
spec:
  serviceName: seriatim-desk
  # Tokens and the address book belong to one desk, so a second one needs its own StatefulSet and Service.
  replicas: 1
  ordinals: {start: 1}
  # Otherwise a pod that is not ready is never replaced by a corrected one.
  podManagementPolicy: Parallel
  # The disk may hold the parties' keys.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {app.kubernetes.io/component: desk}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: desk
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
      # The desk resumes in-flight work when it restarts.
      terminationGracePeriodSeconds: 45
      containers:
        - name: desk
          image: seriatim:0.6.0
          resources:
            limits:
              cpu: "2"
              memory: 2Gi
            requests:
              cpu: 250m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [desk]
          envFrom:
            - configMapRef: {name: cluster}
          env:
            - name: SERIATIM_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: nodes, key: NODES}}
            - {name: SERIATIM_HTTP_LISTEN, value: "0.0.0.0:7800"}
          ports:
            - {name: http, containerPort: 7800}
          startupProbe:
            httpGet: {path: /health/startup, port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A ready desk has caught up with the ledger and is receiving updates.
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /var/lib/seriatim}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {app.kubernetes.io/name: seriatim}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
