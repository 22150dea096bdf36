{{- if and (.Values.restore).from (.Values.backups).repository }}
{{- $isOnVolume := hasPrefix "/" .Values.restore.from }}
{{- /* The pod has the backup process's identity, but runs where a node can run, because that decides the volume's zone. */}}
{{- $own := merge (pick .Values.backups "serviceAccount" "podLabels" "podAnnotations") (pick .Values.nodes "resources" "persistence" "nodeSelector" "tolerations" "affinity") }}
# The claim that the StatefulSet would create for the first node.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-seriatim-node-1
  {{- include "seriatim.metadata" (list $ "node") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  {{- include "seriatim.claim" .Values.nodes.persistence | nindent 2 }}
---
# Restores the first node's data directory. It fails unless the volume is empty.
apiVersion: batch/v1
kind: Job
metadata:
  name: seriatim-restore
  {{- include "seriatim.metadata" (list $ "restore") | nindent 2 }}
spec:
  # The command retries storage errors itself.
  backoffLimit: 0
  template:
    metadata:
      {{- include "seriatim.podMetadata" (list $ "restore" $own) | nindent 6 }}
    spec:
      {{- include "seriatim.pod" (list $ $own) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: restore
          {{- include "seriatim.container" (list $ $own) | nindent 10 }}
          args:
            - restore
            - {{ quote .Values.restore.from }}
            - {{ print "--cluster=" .Values.cluster | quote }}
            - --id={{ get .Values.nodes.numbers "seriatim-node-1" | int }}
            - --advertise=seriatim-node-1.seriatim-nodes:7400
            - --data-dir=/data
            {{- with .Values.restore.until }}
            - --until={{ if kindIs "string" . }}{{ . }}{{ else }}{{ int64 . }}{{ end }}
            {{- end }}
            {{- if .Values.restore.hold }}
            - --hold
            {{- end }}
          {{- with .Values.backups.storageSecret }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          env:
            - {name: SERIATIM_BACKUP_KEY_FILE, value: /keys/backup.key}
            {{- with .Values.backups.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: key, mountPath: /keys, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if $isOnVolume }}
            - {name: repository, mountPath: /var/lib/seriatim}
            {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-seriatim-node-1}
        - name: key
          secret: {secretName: {{ .Values.backups.keySecret }}, defaultMode: 0440}
        # Holds a whole snapshot if the repository's log has a gap.
        - name: tmp
          emptyDir: {}
        {{- if $isOnVolume }}
        - name: repository
          persistentVolumeClaim: {claimName: seriatim-backups}
        {{- end }}
{{- end }}
