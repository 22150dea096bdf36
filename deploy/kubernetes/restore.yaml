# The volume for a restored cluster's first node, and a helper pod to populate it (Seriatim's image has no `tar`). See kustomize.md.
# Give the claim the nodes' size and StorageClass. With a private registry, change the image and add imagePullSecrets. On
# OpenShift, remove runAsUser, runAsGroup and fsGroup.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  # The name and label that the StatefulSet would give this claim.
  name: data-seriatim-node-1
  labels: {app.kubernetes.io/component: node}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 200Gi}
---
apiVersion: v1
kind: Pod
metadata:
  name: seriatim-restore
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: files
      image: busybox:1.37.0
      command: [sleep, infinity]
      resources:
        requests: {cpu: 100m, memory: 64Mi}
        limits: {cpu: "1", memory: 256Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /data}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-seriatim-node-1}
