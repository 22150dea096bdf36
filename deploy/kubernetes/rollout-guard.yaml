# Generated from the Helm chart by deploy/kubernetes/generate.py.
# Refuses to replace the nodes' pods while that could stop settlement, whether kubectl, Helm, Argo CD or Flux makes the change.
# It checks only at the start of an update.
# Apply it once per Kubernetes cluster: it covers every ledger.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: seriatim-rollout
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], resources: [statefulsets], operations: [UPDATE]}
    objectSelector:
      matchLabels: {app.kubernetes.io/name: seriatim, app.kubernetes.io/component: node}
  matchConditions:
    - name: replaces-pods
      expression: object.spec.template != oldObject.spec.template
    - name: not-overridden
      expression: object.metadata.?annotations[?'seriatim/force-rollout'].orValue('') != 'true'
  variables:
    - name: ready
      expression: oldObject.status.?readyReplicas.orValue(0)
    # Five nodes tolerate one unready node besides the one being replaced. One is also allowed during an update, because it
    # is usually the node being replaced and a rollback must remain possible.
    - name: spare
      expression: >-
        oldObject.spec.replicas >= 5 ||
        oldObject.status.?updatedReplicas.orValue(0) < oldObject.spec.replicas ? 1 : 0
  validations:
    # Without any ready node there is no settlement to protect.
    - expression: variables.ready == 0 || variables.ready + variables.spare >= oldObject.spec.replicas
      message: >-
        too few nodes are ready, so replacing pods could stop settlement. Wait and apply again, or annotate the StatefulSet
        with seriatim/force-rollout=true
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: seriatim-rollout
spec:
  policyName: seriatim-rollout
  validationActions: [Deny]
