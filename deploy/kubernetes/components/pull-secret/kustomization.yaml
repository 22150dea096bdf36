# Generated from the Helm chart by deploy/kubernetes/generate.py.
# Pulls the image with the secret `registry`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: Job
      name: seriatim-admission
    patch: |
      - {op: add, path: /spec/template/spec/imagePullSecrets, value: [{name: registry}]}
  - target:
      kind: Deployment
      name: seriatim-backups
    patch: |
      - {op: add, path: /spec/template/spec/imagePullSecrets, value: [{name: registry}]}
  - target:
      kind: StatefulSet
      name: seriatim-desk
    patch: |
      - {op: add, path: /spec/template/spec/imagePullSecrets, value: [{name: registry}]}
  - target:
      kind: StatefulSet
      name: seriatim-node
    patch: |
      - {op: add, path: /spec/template/spec/imagePullSecrets, value: [{name: registry}]}
  - target:
      kind: Deployment
      name: seriatim-prover
    patch: |
      - {op: add, path: /spec/template/spec/imagePullSecrets, value: [{name: registry}]}
  - target:
      kind: Deployment
      name: seriatim-validator
    patch: |
      - {op: add, path: /spec/template/spec/imagePullSecrets, value: [{name: registry}]}
