{{- if .Values.loadBalancer.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: seriatim-external
  {{- include "seriatim.metadata" (list $ "client-access") | nindent 2 }}
  {{- with .Values.loadBalancer.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: LoadBalancer
  {{- with .Values.loadBalancer.className }}
  loadBalancerClass: {{ . }}
  {{- end }}
  # Preserves the client's address, which the network policy and the rate limits use.
  externalTrafficPolicy: Local
  loadBalancerSourceRanges: {{ toJson .Values.loadBalancer.sourceRanges }}
  selector: {app.kubernetes.io/component: node}
  # Not `https`, for which a cloud may terminate TLS or probe the port with HTTP requests.
  ports:
    - {name: grpc, port: 7400, targetPort: grpc, appProtocol: tls}
    - {name: http, port: 7480, targetPort: http, appProtocol: tls}
{{- $peers := list }}
{{- range .Values.loadBalancer.sourceRanges }}
{{- $peers = append $peers (dict "ipBlock" (dict "cidr" .)) }}
{{- end }}
{{ include "seriatim.externalPolicy" (list $ "seriatim-load-balancer" $peers) }}
{{- end }}
