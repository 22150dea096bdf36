# A pod with access to a volume, because Seriatim's images have no `tar` or `rm`. README.md uses it for reports and checkpoints.
# For a private registry or OpenShift, adapt it like restore.yaml.
apiVersion: v1
kind: Pod
metadata:
  name: seriatim-reports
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
      persistentVolumeClaim: {claimName: seriatim-check}
