# Generated from the Helm chart by deploy/kubernetes/generate.py.
# A desk. List it in an overlay's `resources`, beside the base.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - desk.yaml
