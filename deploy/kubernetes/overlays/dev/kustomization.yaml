apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

# A small single-machine cluster for kind, minikube or k3s. Create its keys first (deploy/kubernetes/README.md):
#   seriatim key keys/validator.key; seriatim key keys/prover.key
namespace: seriatim-dev
resources:
  - namespace.yaml
  - ../../base
  - ../../desk
# The desk starts once the secret `desk-token` exists.
components:
  - ../../components/desk-token

secretGenerator:
  - name: validator-key
    files: [keys/validator.key]
  - name: prover-key
    files: [keys/prover.key]

configMapGenerator:
  - name: cluster
    behavior: merge
    literals: [SERIATIM_CLUSTER=dev]

images:
  - {name: seriatim, newName: seriatim, newTag: local}

patches:
  # A new cluster has no Prometheus operator.
  - target: {group: monitoring.coreos.com}
    patch: |
      $patch: delete
      apiVersion: monitoring.coreos.com/v1
      kind: any
      metadata: {name: any}
  - target: {kind: StatefulSet, name: seriatim-node}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources, value: {requests: {cpu: 100m, memory: 256Mi}, limits: {cpu: "2", memory: 2Gi}}}
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 2Gi}
  - target: {kind: StatefulSet, name: seriatim-desk}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources, value: {requests: {cpu: 100m, memory: 128Mi}, limits: {cpu: "1", memory: 2Gi}}}
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 1Gi}
  - target: {kind: Deployment}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources, value: {requests: {cpu: 100m, memory: 128Mi}, limits: {cpu: "1", memory: 2Gi}}}
  - target: {kind: PersistentVolumeClaim, name: seriatim-prover}
    patch: |
      - {op: replace, path: /spec/resources/requests/storage, value: 1Gi}
