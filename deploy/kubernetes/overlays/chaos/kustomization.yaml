apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

# The dev cluster with a settlement workload and injected faults. Install Chaos Mesh (chaos-mesh.org) first.
namespace: seriatim-dev
resources:
  - ../dev
  - workload.yaml
  - faults.yaml
