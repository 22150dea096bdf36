# Generated from the Helm chart by deploy/kubernetes/generate.py.
# Secures every connection with certificates from secrets. deploy/kubernetes/kustomize.md creates them.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: Job
      name: seriatim-admission
    patch: |
      - {op: add, path: /spec/template/spec/initContainers/0/env/-, value: {name: SERIATIM_TLS_CA, value: /tls/ca.crt}}
      - {op: add, path: /spec/template/spec/initContainers/0/env/-, value: {name: SERIATIM_TLS_CERTIFICATE, value: /tls/tls.crt}}
      - {op: add, path: /spec/template/spec/initContainers/0/env/-, value: {name: SERIATIM_TLS_KEY, value: /tls/tls.key}}
      - {op: test, path: /spec/template/spec/initContainers/0/volumeMounts/0/name, value: validator-key}
      - {op: replace, path: /spec/template/spec/initContainers/0/volumeMounts/0/name, value: tls}
      - {op: test, path: /spec/template/spec/initContainers/0/volumeMounts/0/mountPath, value: /keys/validator}
      - {op: replace, path: /spec/template/spec/initContainers/0/volumeMounts/0/mountPath, value: /tls}
      - {op: add, path: /spec/template/spec/initContainers/0/volumeMounts/-, value: {name: validator-key, mountPath: /keys/validator, readOnly: true}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CA, value: /tls/ca.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CERTIFICATE, value: /tls/tls.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_KEY, value: /tls/tls.key}}
      - {op: test, path: /spec/template/spec/containers/0/volumeMounts/0/name, value: prover-key}
      - {op: replace, path: /spec/template/spec/containers/0/volumeMounts/0/name, value: tls}
      - {op: test, path: /spec/template/spec/containers/0/volumeMounts/0/mountPath, value: /keys/prover}
      - {op: replace, path: /spec/template/spec/containers/0/volumeMounts/0/mountPath, value: /tls}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: prover-key, mountPath: /keys/prover, readOnly: true}}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: tls, secret: {secretName: operator-tls, defaultMode: 288}}}
  - target:
      kind: Deployment
      name: seriatim-backups
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CA, value: /tls/ca.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CERTIFICATE, value: /tls/tls.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_KEY, value: /tls/tls.key}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls, readOnly: true}}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: tls, secret: {secretName: backups-tls, defaultMode: 288}}}
  - target:
      kind: Service
      name: seriatim-desk
    patch: |
      - {op: test, path: /spec/ports/0/appProtocol, value: http}
      - {op: replace, path: /spec/ports/0/appProtocol, value: https}
  - target:
      kind: StatefulSet
      name: seriatim-desk
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CA, value: /tls/ca.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CERTIFICATE, value: /tls/tls.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_KEY, value: /tls/tls.key}}
      - {op: add, path: /spec/template/spec/containers/0/startupProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/livenessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls, readOnly: true}}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: tls, secret: {secretName: desk-tls, defaultMode: 288}}}
  - target:
      kind: PodMonitor
      name: seriatim-workers
    patch: |
      - {op: add, path: /spec/podMetricsEndpoints/0/scheme, value: https}
      - {op: add, path: /spec/podMetricsEndpoints/0/tlsConfig, value: {ca: {secret: {name: authority-tls, key: ca.crt}}, serverName: localhost}}
  - target:
      kind: ServiceMonitor
      name: seriatim-nodes
    patch: |
      - {op: add, path: /spec/endpoints/0/scheme, value: https}
      - {op: add, path: /spec/endpoints/0/tlsConfig, value: {ca: {secret: {name: authority-tls, key: ca.crt}}, serverName: localhost}}
  - target:
      kind: Service
      name: seriatim-nodes
    patch: |
      - {op: test, path: /spec/ports/0/appProtocol, value: kubernetes.io/h2c}
      - {op: replace, path: /spec/ports/0/appProtocol, value: https}
      - {op: test, path: /spec/ports/1/appProtocol, value: http}
      - {op: replace, path: /spec/ports/1/appProtocol, value: https}
  - target:
      kind: Service
      name: seriatim
    patch: |
      - {op: test, path: /spec/ports/0/appProtocol, value: kubernetes.io/h2c}
      - {op: replace, path: /spec/ports/0/appProtocol, value: https}
      - {op: test, path: /spec/ports/1/appProtocol, value: http}
      - {op: replace, path: /spec/ports/1/appProtocol, value: https}
  - target:
      kind: StatefulSet
      name: seriatim-node
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CA, value: /tls/ca.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CERTIFICATE, value: /tls/$(POD_NAME).crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_KEY, value: /tls/$(POD_NAME).key}}
      - {op: add, path: /spec/template/spec/containers/0/startupProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/livenessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls, readOnly: true}}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: tls, secret: {secretName: node-tls, defaultMode: 288}}}
  - target:
      kind: Deployment
      name: seriatim-prover
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CA, value: /tls/ca.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CERTIFICATE, value: /tls/tls.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_KEY, value: /tls/tls.key}}
      - {op: add, path: /spec/template/spec/containers/0/startupProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/livenessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls, readOnly: true}}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: tls, secret: {secretName: prover-tls, defaultMode: 288}}}
  - target:
      kind: Deployment
      name: seriatim-validator
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CA, value: /tls/ca.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CERTIFICATE, value: /tls/tls.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_KEY, value: /tls/tls.key}}
      - {op: add, path: /spec/template/spec/containers/0/startupProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/livenessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls, readOnly: true}}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: tls, secret: {secretName: validator-tls, defaultMode: 288}}}
