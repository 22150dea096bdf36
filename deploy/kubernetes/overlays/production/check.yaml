# Generated from the Helm chart by deploy/kubernetes/generate.py.
# Runs `seriatim chaos check` once. It is not part of the overlay: see "Run a fault test" in deploy/kubernetes/README.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: seriatim-check
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: workload
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 5Gi}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: seriatim-check
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: workload
spec:
  # A second attempt that passes would hide a violation.
  backoffLimit: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/component: workload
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
      restartPolicy: Never
      containers:
        - name: check
          image: registry.example.com/seriatim-harness:0.6.0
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
          args:
            - chaos
            - check
            - "--cluster=CLUSTER-NAME"
            - --duration=10m
          env:
            - name: SERIATIM_ENDPOINTS
              value: seriatim-node-1.seriatim-nodes:7400,seriatim-node-2.seriatim-nodes:7400,seriatim-node-3.seriatim-nodes:7400,seriatim-node-4.seriatim-nodes:7400,seriatim-node-5.seriatim-nodes:7400
            - {name: SERIATIM_TLS_CA, value: /tls/ca.crt}
            - {name: SERIATIM_TLS_CERTIFICATE, value: /tls/tls.crt}
            - {name: SERIATIM_TLS_KEY, value: /tls/tls.key}
          volumeMounts:
            - {name: reports, mountPath: /var/lib/seriatim}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: reports
          persistentVolumeClaim: {claimName: seriatim-check}
        - name: tls
          secret: {secretName: auditor-tls, defaultMode: 0440}

