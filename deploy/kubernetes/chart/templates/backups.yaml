{{- /* `helm upgrade --reuse-values` may bring values without `backups`. */ -}}
{{- if (.Values.backups).repository }}
{{- $configuration := list "cluster" "nodes" "backups" }}
{{- if hasKey (.Values.secrets | default dict) .Values.backups.storageSecret }}
{{- $configuration = append $configuration "storage" }}
{{- end }}
# A separate account, so that only the repository's users get the cloud identity that can access it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: seriatim-backups
  {{- include "seriatim.metadata" (list $ "backups") | nindent 2 }}
  {{- with .Values.backups.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
# Records that the repository exists, so that an emptied bucket is reported instead of becoming a new repository.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: seriatim-backups
  {{- include "seriatim.metadata" (list $ "backups") | nindent 2 }}
  {{- if not .Values.forKustomize }}
  annotations: {helm.sh/resource-policy: keep}
  {{- end }}
spec:
  {{- include "seriatim.claim" .Values.backups.persistence | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: seriatim-backups
  {{- include "seriatim.metadata" (list $ "backups") | nindent 2 }}
  annotations:
    checkov.io/skip1: CKV_K8S_35=Storage clients read their credentials only from the environment
spec:
  {{- /* A backup of the restored node would change the state that the node offers to the second node. */}}
  replicas: {{ if include "seriatim.restoring" . }}0{{ else }}1{{ end }}
  revisionHistoryLimit: 5
  # A repository accepts only one writer at a time.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/component: backups}
  template:
    metadata:
      {{- include "seriatim.podMetadata" (concat (list $ "backups" .Values.backups) $configuration) | nindent 6 }}
    spec:
      {{- include "seriatim.pod" (list $ .Values.backups) | nindent 6 }}
      containers:
        - name: backups
          {{- include "seriatim.container" (list $ .Values.backups) | nindent 10 }}
          args: [backups, run]
          envFrom:
            - configMapRef: {name: cluster}
            - configMapRef: {name: backups}
            {{- with .Values.backups.storageSecret }}
            - secretRef: {name: {{ . }}}
            {{- end }}
          env:
            - name: SERIATIM_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: nodes, key: NODES}}
            - {name: SERIATIM_BACKUP_STATE_DIR, value: /var/lib/seriatim}
            # An unpacked snapshot does not fit into /tmp.
            - {name: TMPDIR, value: /var/lib/seriatim}
            - {name: SERIATIM_BACKUP_KEY_FILE, value: /keys/backup.key}
            {{- if .Values.tls.enabled }}
            {{- include "seriatim.tlsEnv" "/tls/tls" | nindent 12 }}
            {{- end }}
            {{- with .Values.backups.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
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
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: seriatim-backups}
        - name: key
          secret: {secretName: {{ .Values.backups.keySecret }}, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        {{- if .Values.tls.enabled }}
        - name: tls
          {{- include "seriatim.tlsSource" (list $ "backups") | nindent 10 }}
        {{- end }}
{{- if .Values.networkPolicy.enabled }}
---
# The backup process downloads the provers' checkpoints.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-checkpoints
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
spec:
  {{- $provers := printf "{matchExpressions: [{key: app.kubernetes.io/component, operator: In, values: [%s]}]}" (include "seriatim.provers" .) }}
  podSelector: {{ $provers }}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app.kubernetes.io/component: backups}}}]
      ports: [{port: 7480, protocol: TCP}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-checkpoint-downloads
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/component: backups}
  policyTypes: [Egress]
  egress:
    - to: [{podSelector: {{ $provers }}}]
      ports: [{port: 7480, protocol: TCP}]
{{- end }}
{{- if and .Values.networkPolicy.enabled (or .Values.backups.egressPorts .Values.backups.extraEgress) }}
---
# Only the repository's users reach object storage. A network policy cannot select a host name, so any address is allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-backups
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [backups, restore{{ if include "seriatim.archive" . }}, {{ include "seriatim.provers" . }}{{ end }}]}
  policyTypes: [Egress]
  egress:
    {{- /* A rule with an empty list of ports would allow every port. */}}
    {{- with .Values.backups.egressPorts }}
    - ports:
        {{- range . }}
        - {port: {{ int . }}, protocol: TCP}
        {{- end }}
    {{- end }}
    {{- with .Values.backups.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
