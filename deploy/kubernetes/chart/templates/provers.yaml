{{- $archive := include "seriatim.archive" . }}
{{- $own := .Values.prover }}
{{- $configuration := list "cluster" "nodes" }}
{{- $keys := "/keys" }}
{{- if $archive }}
{{- if not $own.archiveSecret }}
{{- $own = merge (pick .Values.backups "serviceAccount") $own }}
{{- $configuration = append $configuration "storage" }}
{{- end }}
{{- /* The storage variables name files in /keys. */}}
{{- $keys = "/signing" }}
{{- end }}
{{- range $name := include "seriatim.provers" . | splitList ", " }}
{{- $peer := eq $name "prover" | ternary "prover-2" "prover" }}
{{- if $own.secondKeySecret }}
---
# The name at which the other prover downloads checkpoints.
apiVersion: v1
kind: Service
metadata:
  name: seriatim-{{ $name }}
  {{- include "seriatim.metadata" (list $ $name) | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/component: {{ $name }}}
  ports:
    - {name: http, port: 7480, targetPort: http, appProtocol: {{ include "seriatim.httpProtocol" $ }}}
{{- end }}
---
# Stores the prover checkpoint, so that the prover need not reread the whole ledger after a restart.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: seriatim-{{ $name }}
  {{- include "seriatim.metadata" (list $ $name) | nindent 2 }}
  {{- if not $.Values.forKustomize }}
  annotations: {helm.sh/resource-policy: keep}
  {{- end }}
spec:
  {{- include "seriatim.claim" $.Values.prover.persistence | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: seriatim-{{ $name }}
  {{- include "seriatim.metadata" (list $ $name) | nindent 2 }}
spec:
  {{- /* A running prover refuses the restored ledger. */}}
  replicas: {{ if include "seriatim.restoring" $ }}0{{ else }}1{{ end }}
  revisionHistoryLimit: 5
  # Two provers must never share a key or a disk.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/component: {{ $name }}}
  template:
    metadata:
      {{- include "seriatim.podMetadata" (concat (list $ $name $own) $configuration) | nindent 6 }}
    spec:
      {{- include "seriatim.pod" (list $ $own) | nindent 6 }}
      {{- if and $own.secondKeySecret (not $own.affinity) }}
      {{- $term := printf "{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app.kubernetes.io/component: %s}}}" $peer }}
      affinity:
        podAntiAffinity:
          {{- if eq $.Values.nodes.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ $term }}}]
          {{- end }}
      {{- end }}
      # The prover writes a checkpoint when it stops.
      terminationGracePeriodSeconds: 60
      containers:
        - name: prover
          {{- include "seriatim.container" (list $ $.Values.prover) | nindent 10 }}
          args: [prover]
          envFrom:
            - configMapRef: {name: cluster}
            {{- if and $archive $.Values.backups.storageSecret (not $own.archiveSecret) }}
            - secretRef: {name: {{ $.Values.backups.storageSecret }}}
            {{- end }}
          env:
            - name: SERIATIM_NODES
              valueFrom: {configMapKeyRef: {name: nodes, key: NODES}}
            - {name: SERIATIM_KEY_FILE, value: {{ $keys }}/prover.key}
            {{- if $own.secondKeySecret }}
            - {name: SERIATIM_PEERS, value: "seriatim-{{ $peer }}:7480"}
            {{- end }}
            {{- with $archive }}
            - {name: SERIATIM_ARCHIVE, value: {{ quote . }}}
            - {name: SERIATIM_ARCHIVE_KEY_FILE, value: /keys/backup.key}
            {{- if $own.archiveSecret }}
            - {name: SERIATIM_ARCHIVE_ENV, value: /keys/archive.env}
            {{- end }}
            {{- end }}
            {{- if $.Values.tls.enabled }}
            {{- include "seriatim.tlsEnv" "/tls/tls" | nindent 12 }}
            {{- end }}
            {{- with $.Values.prover.extraEnv }}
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
            - {name: key, mountPath: {{ $keys }}, readOnly: true}
            {{- if $archive }}
            - {name: backup-key, mountPath: /keys, readOnly: true}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
            {{- if $.Values.tls.enabled }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: seriatim-{{ $name }}}
        - name: key
          secret: {secretName: {{ eq $name "prover" | ternary $own.keySecret $own.secondKeySecret }}, defaultMode: 0440}
        {{- if $archive }}
        - name: backup-key
          secret: {secretName: {{ $own.archiveSecret | default $.Values.backups.keySecret }}, defaultMode: 0440}
        {{- end }}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        {{- if $.Values.tls.enabled }}
        - name: tls
          {{- include "seriatim.tlsSource" (list $ "prover") | nindent 10 }}
        {{- end }}
{{- end }}
