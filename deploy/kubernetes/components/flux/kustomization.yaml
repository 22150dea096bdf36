apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

# Flux recreates missing objects at each interval. This component keeps the finished Job, and lets Flux replace it when it changes.
patches:
  - target: {kind: Job, name: seriatim-admission}
    patch: |
      - {op: remove, path: /spec/ttlSecondsAfterFinished}
      - {op: add, path: /metadata/annotations/kustomize.toolkit.fluxcd.io~1force, value: enabled}
