# Stores the prover checkpoint, so that the prover need not reread the whole ledger after a restart.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: seriatim-prover
  {{- include "seriatim.metadata" (list $ "prover") | nindent 2 }}
  {{- if not .Values.forKustomize }}
  annotations: {helm.sh/resource-policy: keep}
  {{- end }}
spec:
  {{- include "seriatim.claim" .Values.prover.persistence | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: seriatim-prover
  {{- include "seriatim.metadata" (list $ "prover") | nindent 2 }}
spec:
  {{- /* A running prover refuses the restored ledger. */}}
  replicas: {{ if include "seriatim.restoring" . }}0{{ else }}1{{ end }}
  revisionHistoryLimit: 5
  # Two provers must never share a key or a disk. A second prover needs its own Deployment.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/component: prover}
  template:
    metadata:
      {{- include "seriatim.podMetadata" (list $ "prover" .Values.prover "cluster" "nodes") | nindent 6 }}
    spec:
      {{- include "seriatim.pod" (list $ .Values.prover) | nindent 6 }}
      # The prover writes a checkpoint when it stops.
      terminationGracePeriodSeconds: 60
      containers:
        - name: prover
          {{- include "seriatim.container" (list $ .Values.prover) | nindent 10 }}
          args: [prover]
          envFrom:
            - configMapRef: {name: cluster}
          env:
            - name: SERIATIM_NODES
              valueFrom: {configMapKeyRef: {name: nodes, key: NODES}}
            - {name: SERIATIM_KEY_FILE, value: /keys/prover.key}
            {{- if .Values.tls.enabled }}
            {{- include "seriatim.tlsEnv" "/tls/tls" | nindent 12 }}
            {{- end }}
            {{- with .Values.prover.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 7480}
          startupProbe:
            {{ include "seriatim.probe" (list $ "startup") }}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            {{ include "seriatim.probe" (list $ "live") }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            {{ include "seriatim.probe" (list $ "ready") }}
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
          persistentVolumeClaim: {claimName: seriatim-prover}
        - name: key
          secret: {secretName: {{ .Values.prover.keySecret }}, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        {{- if .Values.tls.enabled }}
        - name: tls
          {{- include "seriatim.tlsSource" (list $ "prover") | nindent 10 }}
        {{- end }}
