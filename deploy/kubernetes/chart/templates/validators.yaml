# Validators have no disk. They share one key, so the ledger counts them as one validator.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: seriatim-validator
  {{- include "seriatim.metadata" (list $ "validator") | nindent 2 }}
spec:
  # The autoscaler sets the number of replicas.
  revisionHistoryLimit: 5
  selector:
    matchLabels: {app.kubernetes.io/component: validator}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      {{- include "seriatim.podMetadata" (list $ "validator" .Values.validators "cluster" "nodes") | nindent 6 }}
    spec:
      {{- include "seriatim.pod" (list $ .Values.validators) | nindent 6 }}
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
          {{- include "seriatim.container" (list $ .Values.validators) | nindent 10 }}
          args: [validator]
          envFrom:
            - configMapRef: {name: cluster}
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: SERIATIM_ADVERTISE, value: "{{ .Values.ipv6 | ternary "[$(POD_IP)]" "$(POD_IP)" }}:7400"}
            - name: SERIATIM_NODES
              valueFrom: {configMapKeyRef: {name: nodes, key: NODES}}
            - {name: SERIATIM_KEY_FILE, value: /keys/validator.key}
            {{- if .Values.tls.enabled }}
            {{- include "seriatim.tlsEnv" "/tls/tls" | nindent 12 }}
            {{- end }}
            {{- with .Values.validators.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: http, containerPort: 7480}
          startupProbe:
            {{ include "seriatim.probe" (list $ "startup") }}
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            {{ include "seriatim.probe" (list $ "live") }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            {{ include "seriatim.probe" (list $ "ready") }}
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts:
            - {name: key, mountPath: /keys, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- if .Values.tls.revocationList }}
            - {name: last-good-list, mountPath: /var/lib/seriatim}
            {{- end }}
      volumes:
        {{- if .Values.tls.revocationList }}
        - name: last-good-list
          emptyDir: {sizeLimit: 64Mi}
        {{- end }}
        - name: key
          secret: {secretName: {{ .Values.validators.keySecret }}, defaultMode: 0440}
        {{- if .Values.tls.enabled }}
        - name: tls
          {{- include "seriatim.tlsSource" (list $ "validator") | nindent 10 }}
        {{- end }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: seriatim-validator
  {{- include "seriatim.metadata" (list $ "validator") | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: seriatim-validator}
  minReplicas: {{ .Values.validators.autoscaling.minReplicas }}
  maxReplicas: {{ .Values.validators.autoscaling.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: {{ .Values.validators.autoscaling.targetCPUUtilizationPercentage }}}
  behavior:
    scaleUp: {stabilizationWindowSeconds: 15}
    scaleDown: {stabilizationWindowSeconds: 300}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: seriatim-validators
  {{- include "seriatim.metadata" (list $ "validator") | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/component: validator}
