# Generated from the Helm chart by deploy/kubernetes/generate.py.
# Admits the validators' and the prover's keys to the ledger. It waits for the cluster, and is safe to repeat.
apiVersion: batch/v1
kind: Job
metadata:
  name: seriatim-admission
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: admission
  annotations:
    # Argo CD runs a hook once per sync, and does not recreate it in between.
    argocd.argoproj.io/hook: Sync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation
spec:
  backoffLimit: 60
  # `kubectl apply` cannot modify a Job, so the finished Job is deleted to allow the next one.
  ttlSecondsAfterFinished: 60
  template:
    metadata:
      labels:
        app.kubernetes.io/component: admission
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
      restartPolicy: OnFailure
      initContainers:
        - name: validators
          image: seriatim:0.6.0
          resources:
            limits:
              cpu: 500m
              memory: 256Mi
            requests:
              cpu: 50m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [admin, add-validator, --patience, 30min, --key-file, /keys/validator/validator.key]
          env:
            - {name: SERIATIM_ENDPOINTS, value: "seriatim:7400"}
          volumeMounts:
            - {name: validator-key, mountPath: /keys/validator, readOnly: true}
      containers:
        - name: provers
          image: seriatim:0.6.0
          resources:
            limits:
              cpu: 500m
              memory: 256Mi
            requests:
              cpu: 50m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [admin, add-prover, --patience, 30min, --key-file, /keys/prover/prover.key]
          env:
            - {name: SERIATIM_ENDPOINTS, value: "seriatim:7400"}
          volumeMounts:
            - {name: prover-key, mountPath: /keys/prover, readOnly: true}
      volumes:
        - name: validator-key
          secret: {secretName: validator-key, defaultMode: 0440}
        - name: prover-key
          secret: {secretName: prover-key, defaultMode: 0440}
