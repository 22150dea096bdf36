# Generated from the Helm chart by deploy/kubernetes/generate.py.
# For a Prometheus with an external label `cluster`: the monitors do not set their own.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: PodMonitor
      name: seriatim-workers
    patch: |
      - op: test
        path: /spec/podMetricsEndpoints/0/relabelings
        value:
          - sourceLabels:
              - __meta_kubernetes_pod_label_app_kubernetes_io_component
            targetLabel: component
          - sourceLabels:
              - __meta_kubernetes_namespace
            targetLabel: cluster
          - sourceLabels:
              - __meta_kubernetes_pod_name
            targetLabel: instance
      - op: replace
        path: /spec/podMetricsEndpoints/0/relabelings
        value:
          - sourceLabels:
              - __meta_kubernetes_pod_label_app_kubernetes_io_component
            targetLabel: component
          - sourceLabels:
              - __meta_kubernetes_pod_name
            targetLabel: instance
  - target:
      kind: PodMonitor
      name: seriatim-backups
    patch: |
      - op: test
        path: /spec/podMetricsEndpoints/0/relabelings
        value:
          - sourceLabels:
              - __meta_kubernetes_pod_label_app_kubernetes_io_component
            targetLabel: component
          - sourceLabels:
              - __meta_kubernetes_namespace
            targetLabel: cluster
          - sourceLabels:
              - __meta_kubernetes_pod_name
            targetLabel: instance
      - op: replace
        path: /spec/podMetricsEndpoints/0/relabelings
        value:
          - sourceLabels:
              - __meta_kubernetes_pod_label_app_kubernetes_io_component
            targetLabel: component
          - sourceLabels:
              - __meta_kubernetes_pod_name
            targetLabel: instance
  - target:
      kind: ServiceMonitor
      name: seriatim-nodes
    patch: |
      - op: test
        path: /spec/endpoints/0/relabelings
        value:
          - sourceLabels:
              - __meta_kubernetes_pod_label_app_kubernetes_io_component
            targetLabel: component
          - sourceLabels:
              - __meta_kubernetes_namespace
            targetLabel: cluster
          - sourceLabels:
              - __meta_kubernetes_pod_name
            targetLabel: instance
      - op: replace
        path: /spec/endpoints/0/relabelings
        value:
          - sourceLabels:
              - __meta_kubernetes_pod_label_app_kubernetes_io_component
            targetLabel: component
          - sourceLabels:
              - __meta_kubernetes_pod_name
            targetLabel: instance
