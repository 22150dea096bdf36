# Generated from the Helm chart by deploy/kubernetes/generate.py.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: seriatim-nodes
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: node
spec:
  # Preserves quorum in a cluster of three or more nodes.
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {app.kubernetes.io/component: node}
---
# Gives each node a stable name.
apiVersion: v1
kind: Service
metadata:
  name: seriatim-nodes
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/component: node}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc, appProtocol: kubernetes.io/h2c}
    - {name: http, port: 7480, targetPort: http, appProtocol: http}
---
# Clients reach only ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: seriatim
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: client-access
spec:
  selector: {app.kubernetes.io/component: node}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc, appProtocol: kubernetes.io/h2c}
    - {name: http, port: 7480, targetPort: http, appProtocol: http}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: seriatim-node
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: node
spec:
  serviceName: seriatim-nodes
  replicas: 3
  ordinals: {start: 1}
  # No node is ready until a majority runs.
  podManagementPolicy: Parallel
  # Replaces one node at a time only if all are ready: from Kubernetes 1.37 on, old pods that are not ready are replaced
  # together. rollout-guard.yaml refuses such an update.
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {app.kubernetes.io/component: node}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: node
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
      # Covers preStop and shutdown: pending responses (2 s), leadership transfer (5 s), open requests (5 s), storage (30 s).
      terminationGracePeriodSeconds: 75
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/component: node}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/component: node}
      containers:
        - name: node
          image: seriatim:0.6.0
          resources:
            limits:
              cpu: "4"
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [node]
          # Puts the reason for a failure into the pod's status, where the rollout guard reads it.
          terminationMessagePolicy: FallbackToLogsOnError
          envFrom:
            - configMapRef: {name: cluster}
            - configMapRef: {name: beginning}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # This file holds the node id.
            - {name: SERIATIM_CONFIG, value: /etc/seriatim/$(POD_NAME).toml}
            - {name: SERIATIM_ADVERTISE, value: "$(POD_NAME).seriatim-nodes:7400"}
            - {name: SERIATIM_HTTP_ADVERTISE, value: "$(POD_NAME).seriatim-nodes:7480"}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: http, containerPort: 7480}
          # Allows for reading a large ledger, and for waiting for the other members at the first start.
          startupProbe:
            httpGet: {path: /health/startup, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 450
          # A node without a leader counts as alive, because a restart would not help.
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A ready node votes, knows a leader and has caught up.
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            # Keeps serving while Kubernetes takes the pod out of the Services.
            preStop:
              sleep: {seconds: 10}
          volumeMounts:
            - {name: data, mountPath: /var/lib/seriatim}
            - {name: numbers, mountPath: /etc/seriatim, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: numbers
          configMap: {name: numbers}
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
          requests: {storage: 20Gi}
