# Uses the certificates that `seriatim init` wrote, instead of issuing them. Its compose.env selects this file, after tls.yml.

x-common:
  # Root with these capabilities can read the operator's private files, and hand the copies to the image's user.
  - &copy
    user: "0:0"
    cap_add: [DAC_OVERRIDE, CHOWN]
    command: [copy-secrets, /keys, /tls]
  # Replaces the mount of the volume `authority`.
  - &secrets {type: bind, target: /keys, read_only: true}

services:
  # The CA's key is offline, so this step has nothing to create.
  authority:
    command: [--version]
  certificate-of-node-1:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/tls/node-1"}]
  certificate-of-node-2:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/tls/node-2"}]
  certificate-of-node-3:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/tls/node-3"}]
  certificate-of-validator:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/tls/validator"}]
  certificate-of-prover:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/tls/prover"}]
  certificate-of-desk:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/tls/desk"}]
  certificate-of-operator:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/tls/operator"}]
  certificate-of-client:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/tls/client"}]
