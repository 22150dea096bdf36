# A disposable cluster for `test`, with a machine for each of five nodes.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes: [{role: control-plane}, {role: worker}, {role: worker}, {role: worker}, {role: worker}, {role: worker}]
