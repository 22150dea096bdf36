{{- $certManager := .Values.tls.certManager.enabled -}}
{{- /*
Nodes read `beginning` only when they start. Without a time limit, they restart so that `initialize: false` takes effect. With
one, they do not, so that replacing a failed node leaves the others running.
*/ -}}
{{- $configuration := .Values.initializeUntil | empty | ternary (list "cluster" "beginning") (list "cluster") -}}
# Gives each node a stable name.
apiVersion: v1
kind: Service
metadata:
  name: seriatim-nodes
  {{- include "seriatim.metadata" (list $ "node") | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/component: node}
  ports:
    {{- include "seriatim.nodePorts" $ | nindent 4 }}
---
# Clients reach only ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: seriatim
  {{- include "seriatim.metadata" (list $ "client-access") | nindent 2 }}
spec:
  selector: {app.kubernetes.io/component: node}
  ports:
    {{- include "seriatim.nodePorts" $ | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: seriatim-node
  {{- include "seriatim.metadata" (list $ "node") | nindent 2 }}
  {{- if include "seriatim.restoring" . }}
  annotations: {seriatim/restore: {{ if not .Values.restore.from }}has-hash{{ else if .Values.governed }}needs-hash{{ else }}started{{ end }}}
  {{- end }}
spec:
  serviceName: seriatim-nodes
  replicas: {{ include "seriatim.replicas" . }}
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
      {{- include "seriatim.podMetadata" (concat (list $ "node" .Values.nodes) $configuration) | nindent 6 }}
    spec:
      {{- include "seriatim.pod" (list $ .Values.nodes) | nindent 6 }}
      # Covers preStop and shutdown: pending responses (2 s), leadership transfer (5 s), open requests (5 s), storage (30 s).
      terminationGracePeriodSeconds: 75
      {{- if not .Values.nodes.affinity }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.nodes.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: seriatim, app.kubernetes.io/component: node}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/component: node}
          {{- end }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/component: node}
      containers:
        - name: node
          {{- include "seriatim.container" (list $ .Values.nodes) | nindent 10 }}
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
            {{- if .Values.tls.enabled }}
            {{- include "seriatim.tlsEnv" ($certManager | ternary "/tls/$(POD_NAME)/tls" "/tls/$(POD_NAME)") | nindent 12 }}
            {{- end }}
            {{- with .Values.nodes.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: http, containerPort: 7480}
          # Allows for reading a large ledger, and for waiting for the other members at the first start.
          startupProbe:
            {{ include "seriatim.probe" (list $ "startup") }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 450
          # A node without a leader counts as alive, because a restart would not help.
          livenessProbe:
            {{ include "seriatim.probe" (list $ "live") }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A ready node votes, knows a leader and has caught up.
          readinessProbe:
            {{ include "seriatim.probe" (list $ "ready") }}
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
            {{- if $certManager }}
            {{- /* Each pod reads the folder with its name, so that a renumbered node can use another volume. */}}
            {{- range until (int .Values.nodes.count) }}
            {{- $pod := printf "seriatim-node-%d" (add1 .) }}
            - {name: tls{{ with get $.Values.nodes.numbers $pod }}-{{ int . }}{{ end }}, mountPath: /tls/{{ $pod }}, readOnly: true}
            {{- end }}
            {{- else if .Values.tls.enabled }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        - name: numbers
          configMap: {name: numbers}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        {{- if .Values.tls.enabled }}
        - name: tls
          {{- include "seriatim.tlsSource" (list $ "node/${POD_NAME}") | nindent 10 }}
        {{- end }}
        {{- if $certManager }}
        {{- range .Values.nodes.numbers }}
        - name: tls-{{ int . }}
          {{- include "seriatim.tlsSource" (list $ (printf "node/%d" (int .))) | nindent 10 }}
        {{- end }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {app.kubernetes.io/name: seriatim}
      spec:
        {{- include "seriatim.claim" .Values.nodes.persistence | nindent 8 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: seriatim-nodes
  {{- include "seriatim.metadata" (list $ "node") | nindent 2 }}
spec:
  # Preserves quorum in a cluster of three or more nodes.
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {app.kubernetes.io/component: node}
