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
    - name: not-overridden
      expression: object.metadata.?annotations[?'seriatim/force-rollout'].orValue('') != 'true'
  variables:
    - name: ready
      expression: oldObject.status.?readyReplicas.orValue(0)
    - name: remaining
      expression: '[object.spec.replicas, oldObject.spec.replicas].min()'
    # Five nodes tolerate one unready node besides the one being replaced. One is also allowed during an update, because it
    # is usually the node being replaced and a rollback must remain possible.
    - name: spare
      expression: >-
        variables.remaining >= 5 ||
        oldObject.status.?updatedReplicas.orValue(0) < oldObject.spec.replicas ? 1 : 0
  validations:
    # Without any ready node there is no settlement to protect.
    - expression: >-
        object.spec.template == oldObject.spec.template ||
        variables.ready == 0 || variables.ready + variables.spare >= variables.remaining
      message: >-
        too few nodes are ready, so replacing pods could stop settlement. Wait and apply again, or annotate the StatefulSet
        with seriatim/force-rollout=true
    # The chart refuses this too, but not under `helm template` or `helm rollback`.
    - expression: >-
        oldObject.metadata.?annotations[?'seriatim/restore'].orValue('') != 'needs-hash' ||
        object.metadata.?annotations[?'seriatim/restore'].hasValue()
      message: >-
        a restore is in progress. Set restore.acceptState to its state hash, or annotate the StatefulSet with
        seriatim/force-rollout=true to abandon it
    - expression: >-
        variables.ready == 0 || !(object.metadata.?annotations[?'seriatim/restore'].orValue('') in ['needs-hash', 'started'])
      message: >-
        this revision starts a restore, which would stop the running nodes. Deploy the current values again
---
# Refuses fewer replicas if that stops a node that may be a voter. It is evaluated once for each node's pod.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: seriatim-voters
spec:
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], resources: [statefulsets, statefulsets/scale], resourceNames: [seriatim-node], operations: [UPDATE]}
      # Helm and kubectl apply the other objects even if the StatefulSet is refused. A node cannot restart without these two.
      - {apiGroups: [""], apiVersions: [v1], resources: [configmaps], resourceNames: [numbers], operations: [UPDATE]}
      - {apiGroups: [""], apiVersions: [v1], resources: [secrets], resourceNames: [node-tls], operations: [UPDATE]}
  matchConditions:
    - name: is-a-node
      expression: params.metadata.name.matches('^seriatim-node-[0-9]+$')
    - name: not-overridden
      expression: >-
        object.metadata.?annotations[?'seriatim/force-rollout'].orValue('') != 'true' &&
        params.metadata.?annotations[?'seriatim/force-rollout'].orValue('') != 'true'
  variables:
    - name: replicas
      expression: object.spec.?replicas.orValue(0)
    # Stopping all nodes leaves the membership intact.
    - name: isStopped
      expression: >-
        request.resource.group == 'apps' && 0 < variables.replicas && variables.replicas < oldObject.spec.?replicas.orValue(0) &&
        variables.replicas < int(params.metadata.name.split('-')[2])
    - name: losesFile
      expression: >-
        request.resource.group != 'apps' && [params.metadata.name + '.toml', params.metadata.name + '.crt'].exists(file,
        file in oldObject.?data.orValue({}) && !(file in object.?data.orValue({})))
    # A removed node says so whenever it refuses to start.
    - name: isRemoved
      expression: >-
        params.status.?containerStatuses.orValue([]).exists(container, !container.ready &&
        container.state.?terminated.or(container.lastState.?terminated).?message.orValue('')
        .contains('was removed from the cluster. Confirm that'))
  validations:
    - expression: '!(variables.isStopped || variables.losesFile) || variables.isRemoved'
      messageExpression: >-
        'this would stop ' + params.metadata.name + ', which may be a voter. Run `seriatim admin remove` and wait until the
        node has exited, or annotate the pod with seriatim/force-rollout=true'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: seriatim-rollout
spec:
  policyName: seriatim-rollout
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: seriatim-voters
spec:
  policyName: seriatim-voters
  validationActions: [Deny]
  paramRef:
    selector:
      matchLabels: {app.kubernetes.io/name: seriatim, app.kubernetes.io/component: node}
    parameterNotFoundAction: Allow
