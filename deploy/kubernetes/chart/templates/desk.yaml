{{- /* `helm upgrade --reuse-values` may bring values without `desk`. */ -}}
{{- if (.Values.desk).enabled }}
apiVersion: v1
kind: Service
metadata:
  name: seriatim-desk
  {{- include "seriatim.metadata" (list $ "desk") | nindent 2 }}
spec:
  selector: {app.kubernetes.io/component: desk}
  ports:
    - {name: http, port: 7800, targetPort: http, appProtocol: {{ include "seriatim.httpProtocol" $ }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: seriatim-desk
  {{- include "seriatim.metadata" (list $ "desk") | nindent 2 }}
spec:
  serviceName: seriatim-desk
  # Tokens and the address book belong to one desk, so a second one needs its own StatefulSet and Service.
  replicas: 1
  ordinals: {start: 1}
  # Otherwise a pod that is not ready is never replaced by a corrected one.
  podManagementPolicy: Parallel
  # The disk may hold the parties' keys.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {app.kubernetes.io/component: desk}
  template:
    metadata:
      {{- include "seriatim.podMetadata" (list $ "desk" .Values.desk "cluster" "nodes") | nindent 6 }}
    spec:
      {{- include "seriatim.pod" (list $ .Values.desk) | nindent 6 }}
      # The desk resumes in-flight work when it restarts.
      terminationGracePeriodSeconds: 45
      containers:
        - name: desk
          {{- include "seriatim.container" (list $ .Values.desk) | nindent 10 }}
          args: [desk]
          envFrom:
            - configMapRef: {name: cluster}
          env:
            - name: SERIATIM_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: nodes, key: NODES}}
            - {name: SERIATIM_HTTP_LISTEN, value: "{{ .Values.ipv6 | ternary "[::]" "0.0.0.0" }}:7800"}
            {{- if .Values.tls.enabled }}
            {{- include "seriatim.tlsEnv" "/tls/tls" | nindent 12 }}
            {{- end }}
            {{- if .Values.desk.tokenSecret }}
            - {name: SERIATIM_TOKEN_FILE, value: /token/admin.token}
            {{- end }}
            {{- if .Values.desk.keysSecret }}
            - {name: SERIATIM_KEYS, value: /keys}
            {{- end }}
            {{- with .Values.desk.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 7800}
          startupProbe:
            {{ include "seriatim.probe" (list $ "startup") }}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            {{ include "seriatim.probe" (list $ "live") }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A ready desk has caught up with the ledger and is receiving updates.
          readinessProbe:
            {{ include "seriatim.probe" (list $ "ready") }}
            periodSeconds: 5
            timeoutSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /var/lib/seriatim}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- if .Values.desk.tokenSecret }}
            - {name: token, mountPath: /token, readOnly: true}
            {{- end }}
            {{- if .Values.desk.keysSecret }}
            - {name: keys, mountPath: /keys, readOnly: true}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        {{- if .Values.tls.enabled }}
        - name: tls
          {{- include "seriatim.tlsSource" (list $ "desk") | nindent 10 }}
        {{- end }}
        {{- /* The desk refuses a token or a key to which others have access. */}}
        {{- with .Values.desk.tokenSecret }}
        - name: token
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.desk.keysSecret }}
        - name: keys
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {app.kubernetes.io/name: seriatim}
      spec:
        {{- include "seriatim.claim" .Values.desk.persistence | nindent 8 }}
{{- if .Values.networkPolicy.enabled }}
---
# Only clients and Prometheus reach the desk.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-desk
  {{- include "seriatim.metadata" (list $ "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/component: desk}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {seriatim-client: "true"}
        - namespaceSelector:
            matchLabels: {seriatim-client: "true"}
          podSelector:
            matchLabels: {seriatim-client: "true"}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ .Values.monitoring.namespace }}}
      ports: [{port: 7800, protocol: TCP}]
{{- end }}
{{- end }}
