# Generated from the Helm chart by deploy/kubernetes/generate.py.
# For pods that have IPv6 addresses, alone or as their first.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: cluster
    behavior: merge
    literals:
      - SERIATIM_HTTP_LISTEN=[::]:7480
      - SERIATIM_LISTEN=[::]:7400
patches:
  - target:
      kind: StatefulSet
      name: seriatim-desk
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/env/1/value, value: '0.0.0.0:7800'}
      - {op: replace, path: /spec/template/spec/containers/0/env/1/value, value: '[::]:7800'}
  - target:
      kind: Deployment
      name: seriatim-validator
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/env/1/value, value: '$(POD_IP):7400'}
      - {op: replace, path: /spec/template/spec/containers/0/env/1/value, value: '[$(POD_IP)]:7400'}
