# Settles at a fixed rate for half an hour, then audits every node's history. A run fails if an acknowledged settlement is
# missing or nodes disagree. This is a CronJob because `kubectl apply` can neither change nor repeat a Job.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: seriatim-workload
  labels: &labels {app.kubernetes.io/name: seriatim, app.kubernetes.io/component: workload}
spec:
  # Runs repeat back to back, because the faults also repeat.
  schedule: "* * * * *"
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 60
  suspend: false
  failedJobsHistoryLimit: 10
  jobTemplate:
    metadata:
      labels: *labels
    spec:
      backoffLimit: 0
      template:
        metadata:
          labels: *labels
        spec:
          serviceAccountName: seriatim
          automountServiceAccountToken: false
          enableServiceLinks: false
          restartPolicy: Never
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: workload
              image: seriatim:local
              args: [bench, load, --endpoints=$(NODES), --rate=100, --duration=1800]
              env:
                - name: NODES
                  valueFrom: {configMapKeyRef: {name: nodes, key: NODES}}
              resources:
                requests: {cpu: 200m, memory: 256Mi}
                limits: {cpu: "2", memory: 1Gi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: tmp, mountPath: /tmp}
          volumes:
            - name: tmp
              emptyDir: {sizeLimit: 256Mi}
