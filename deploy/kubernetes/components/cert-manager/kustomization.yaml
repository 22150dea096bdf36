# Generated from the Helm chart by deploy/kubernetes/generate.py.
# Secures every connection with certificates from cert-manager's CSI driver, for up to five nodes. Replaces `tls`.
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
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: tls
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-group: cert-manager.io
              csi.cert-manager.io/issuer-kind: Issuer
              csi.cert-manager.io/issuer-name: seriatim
              csi.cert-manager.io/common-name: ${POD_NAME}
              csi.cert-manager.io/uri-sans: seriatim://role/operator
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/key-usages: digital signature,client auth
              csi.cert-manager.io/fs-group: '65532'
  - target:
      kind: Deployment
      name: seriatim-backups
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CA, value: /tls/ca.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CERTIFICATE, value: /tls/tls.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_KEY, value: /tls/tls.key}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls, readOnly: true}}
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: tls
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-group: cert-manager.io
              csi.cert-manager.io/issuer-kind: Issuer
              csi.cert-manager.io/issuer-name: seriatim
              csi.cert-manager.io/common-name: ${POD_NAME}
              csi.cert-manager.io/uri-sans: seriatim://role/operator
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/key-usages: digital signature,client auth
              csi.cert-manager.io/fs-group: '65532'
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
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: tls
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-group: cert-manager.io
              csi.cert-manager.io/issuer-kind: Issuer
              csi.cert-manager.io/issuer-name: seriatim
              csi.cert-manager.io/common-name: ${POD_NAME}
              csi.cert-manager.io/uri-sans: seriatim://role/desk
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/key-usages: digital signature,client auth,server auth
              csi.cert-manager.io/dns-names: localhost,seriatim-desk,seriatim-desk.${POD_NAMESPACE},seriatim-desk.${POD_NAMESPACE}.svc,seriatim-desk.${POD_NAMESPACE}.svc.cluster.local
              csi.cert-manager.io/ip-sans: 127.0.0.1,::1
              csi.cert-manager.io/fs-group: '65532'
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
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CA, value: /tls/$(POD_NAME)/ca.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_CERTIFICATE, value: /tls/$(POD_NAME)/tls.crt}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: SERIATIM_TLS_KEY, value: /tls/$(POD_NAME)/tls.key}}
      - {op: add, path: /spec/template/spec/containers/0/startupProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/livenessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls/seriatim-node-1, readOnly: true}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls/seriatim-node-2, readOnly: true}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls/seriatim-node-3, readOnly: true}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls/seriatim-node-4, readOnly: true}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls/seriatim-node-5, readOnly: true}}
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: tls
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-group: cert-manager.io
              csi.cert-manager.io/issuer-kind: Issuer
              csi.cert-manager.io/issuer-name: seriatim
              csi.cert-manager.io/common-name: ${POD_NAME}
              csi.cert-manager.io/uri-sans: seriatim://role/node/${POD_NAME}
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/key-usages: digital signature,client auth,server auth
              csi.cert-manager.io/dns-names: localhost,${POD_NAME}.seriatim-nodes,${POD_NAME}.seriatim-nodes.${POD_NAMESPACE},${POD_NAME}.seriatim-nodes.${POD_NAMESPACE}.svc,${POD_NAME}.seriatim-nodes.${POD_NAMESPACE}.svc.cluster.local,seriatim,seriatim.${POD_NAMESPACE},seriatim.${POD_NAMESPACE}.svc,seriatim.${POD_NAMESPACE}.svc.cluster.local,ledger.example.com,ledger-http.example.com
              csi.cert-manager.io/ip-sans: 127.0.0.1,::1
              csi.cert-manager.io/fs-group: '65532'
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
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: tls
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-group: cert-manager.io
              csi.cert-manager.io/issuer-kind: Issuer
              csi.cert-manager.io/issuer-name: seriatim
              csi.cert-manager.io/common-name: ${POD_NAME}
              csi.cert-manager.io/uri-sans: seriatim://role/prover
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/key-usages: digital signature,client auth,server auth
              csi.cert-manager.io/dns-names: localhost
              csi.cert-manager.io/ip-sans: 127.0.0.1,::1
              csi.cert-manager.io/fs-group: '65532'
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
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: tls
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-group: cert-manager.io
              csi.cert-manager.io/issuer-kind: Issuer
              csi.cert-manager.io/issuer-name: seriatim
              csi.cert-manager.io/common-name: ${POD_NAME}
              csi.cert-manager.io/uri-sans: seriatim://role/validator
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/key-usages: digital signature,client auth,server auth
              csi.cert-manager.io/dns-names: localhost
              csi.cert-manager.io/ip-sans: 127.0.0.1,::1
              csi.cert-manager.io/fs-group: '65532'
