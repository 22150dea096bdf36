# Generated from the Helm chart by deploy/kubernetes/generate.py.
# Continuous backups. List it in an overlay's `resources`, and set SERIATIM_BACKUP_REPOSITORY there.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - backups.yaml
labels:
  - pairs:
      app.kubernetes.io/name: seriatim
configMapGenerator:
  - name: backups
    literals:
      - SERIATIM_BACKUP_REPOSITORY=s3://BUCKET/PATH
      - SERIATIM_BACKUP_EVERY=6h
      - SERIATIM_BACKUP_LOG_EVERY=10s
      - SERIATIM_BACKUP_KEEP=30days
