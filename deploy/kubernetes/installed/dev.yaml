# The fields of the overlay `dev` that running installations cannot change (../immutable.py).
---
kind: Service
metadata:
  name: seriatim-nodes
spec:
  clusterIP: None
---
kind: PersistentVolumeClaim
metadata:
  name: seriatim-prover
spec:
  accessModes:
  - ReadWriteOnce
---
kind: Deployment
metadata:
  name: seriatim-prover
spec:
  selector:
    matchLabels:
      app.kubernetes.io/component: prover
---
kind: Deployment
metadata:
  name: seriatim-validator
spec:
  selector:
    matchLabels:
      app.kubernetes.io/component: validator
---
kind: StatefulSet
metadata:
  name: seriatim-node
spec:
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/component: node
  serviceName: seriatim-nodes
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      labels:
        app.kubernetes.io/name: seriatim
      name: data
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 2Gi
---
kind: StatefulSet
metadata:
  name: seriatim-desk
spec:
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/component: desk
  serviceName: seriatim-desk
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      labels:
        app.kubernetes.io/name: seriatim
      name: data
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 1Gi
