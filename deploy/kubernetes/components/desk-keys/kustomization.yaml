# Generated from the Helm chart by deploy/kubernetes/generate.py.
# The desk takes its parties' keys from the secret `desk-keys`. List it after `cert-manager`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: StatefulSet
      name: seriatim-desk
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_KEYS, value: /keys}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: keys, mountPath: /keys, readOnly: true}}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: keys, secret: {secretName: desk-keys, defaultMode: 288}}}
