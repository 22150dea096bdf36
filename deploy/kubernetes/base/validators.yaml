# Generated from the Helm chart by deploy/kubernetes/generate.py.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: seriatim-validators
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: validator
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/component: validator}
---
# Validators have no disk. They share one key, so the ledger counts them as one validator.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: seriatim-validator
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: validator
spec:
  # The autoscaler sets the number of replicas.
  revisionHistoryLimit: 5
  selector:
    matchLabels: {app.kubernetes.io/component: validator}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: validator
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
        seccompProfile: {type: RuntimeDefault}
      # Nodes send a stopped validator's bundles to another one.
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/component: validator}
      containers:
        - name: validator
          image: seriatim:0.6.0
          resources:
            limits:
              cpu: "4"
              memory: 1Gi
            requests:
              cpu: 500m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [validator]
          envFrom:
            - configMapRef: {name: cluster}
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: SERIATIM_ADVERTISE, value: "$(POD_IP):7400"}
            - name: SERIATIM_NODES
              valueFrom: {configMapKeyRef: {name: nodes, key: NODES}}
            - {name: SERIATIM_KEY_FILE, value: /keys/validator.key}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: http, containerPort: 7480}
          startupProbe:
            httpGet: {path: /health/startup, port: http}
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts:
            - {name: key, mountPath: /keys, readOnly: true}
      volumes:
        - name: key
          secret: {secretName: validator-key, defaultMode: 0440}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: seriatim-validator
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: validator
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: seriatim-validator}
  minReplicas: 3
  maxReplicas: 10
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 70}
  behavior:
    scaleUp: {stabilizationWindowSeconds: 15}
    scaleDown: {stabilizationWindowSeconds: 300}
