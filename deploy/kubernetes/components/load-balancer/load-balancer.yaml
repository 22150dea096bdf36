# Generated from the Helm chart by deploy/kubernetes/generate.py.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seriatim-load-balancer
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: client-access
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/component: node}
  policyTypes: [Ingress]
  ingress:
    - from:
        - ipBlock:
            cidr: 192.0.2.0/24
      ports: [{port: 7400, protocol: TCP}, {port: 7480, protocol: TCP}]
---
apiVersion: v1
kind: Service
metadata:
  name: seriatim-external
  labels:
    app.kubernetes.io/name: seriatim
    app.kubernetes.io/component: client-access
spec:
  type: LoadBalancer
  # Preserves the client's address, which the network policy and the rate limits use.
  externalTrafficPolicy: Local
  loadBalancerSourceRanges: ["192.0.2.0/24"]
  selector: {app.kubernetes.io/component: node}
  # Not `https`, for which a cloud may terminate TLS or probe the port with HTTP requests.
  ports:
    - {name: grpc, port: 7400, targetPort: grpc, appProtocol: tls}
    - {name: http, port: 7480, targetPort: http, appProtocol: tls}
