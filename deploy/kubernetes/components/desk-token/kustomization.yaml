# Generated from the Helm chart by deploy/kubernetes/generate.py.
# The desk takes its administrator's token from the secret `desk-token`. List it after `cert-manager`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: StatefulSet
      name: seriatim-desk
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TOKEN_FILE, value: /token/admin.token}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: token, mountPath: /token, readOnly: true}}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: token, secret: {secretName: desk-token, defaultMode: 288}}}
