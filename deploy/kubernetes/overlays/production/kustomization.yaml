apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

# Five nodes on separate machines, spread over zones. Follow deploy/kubernetes/kustomize.md first.
# namespace.yaml is left out on purpose: `kubectl delete -k` would delete it, and all disks with it.
namespace: seriatim
resources:
  - priority.yaml
  - ../../base
  - ../../backups
# Without TLS, anybody who reaches a node can administer the cluster.
components:
  - ../../components/tls

configMapGenerator:
  - name: cluster
    behavior: merge
    literals: [SERIATIM_CLUSTER=production]
  - name: backups
    behavior: merge
    literals: [SERIATIM_BACKUP_REPOSITORY=s3://BUCKET/PATH]
  - name: beginning
    behavior: merge
    literals:
      # The initial Raft members. Do not add nodes that join later.
      - SERIATIM_MEMBERS=1=seriatim-node-1.seriatim-nodes:7400,2=seriatim-node-2.seriatim-nodes:7400,3=seriatim-node-3.seriatim-nodes:7400,4=seriatim-node-4.seriatim-nodes:7400,5=seriatim-node-5.seriatim-nodes:7400
      # Set this to false once the cluster is up, so that the nodes can never form a second cluster.
      - SERIATIM_INITIALIZE=true
  - name: nodes
    behavior: merge
    literals:
      - NODES=seriatim-node-1.seriatim-nodes:7400,seriatim-node-2.seriatim-nodes:7400,seriatim-node-3.seriatim-nodes:7400,seriatim-node-4.seriatim-nodes:7400,seriatim-node-5.seriatim-nodes:7400
  - name: numbers
    behavior: merge
    literals:
      - seriatim-node-1.toml=id = 1
      - seriatim-node-2.toml=id = 2
      - seriatim-node-3.toml=id = 3
      - seriatim-node-4.toml=id = 4
      - seriatim-node-5.toml=id = 5
    options:
      disableNameSuffixHash: true

images:
  - {name: seriatim, newName: registry.example.com/seriatim, newTag: 0.6.0}

replicas:
  - {name: seriatim-node, count: 5}

patches:
  - target: {kind: StatefulSet, name: seriatim-node}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources, value: {requests: {cpu: "2", memory: 4Gi}, limits: {cpu: "8", memory: 8Gi}}}
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 200Gi}
      - op: replace
        path: /spec/template/spec/affinity/podAntiAffinity
        value:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: seriatim, app.kubernetes.io/component: node}
      - {op: add, path: /spec/template/spec/priorityClassName, value: seriatim-nodes}
  - target: {kind: HorizontalPodAutoscaler}
    patch: |
      - {op: replace, path: /spec/maxReplicas, value: 20}
