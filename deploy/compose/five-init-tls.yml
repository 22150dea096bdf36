# Like init-tls.yml, for nodes 4 and 5.

x-common:
  # Root with these capabilities can read the operator's private files, and hand the copies to the image's user.
  - &copy
    user: "0:0"
    cap_add: [DAC_OVERRIDE, CHOWN]
    command: [copy-secrets, /keys, /tls]
  # Replaces the mount of the volume `authority`.
  - &secrets {type: bind, target: /keys, read_only: true}

services:
  certificate-of-node-4:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/tls/node-4"}]
  certificate-of-node-5:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/tls/node-5"}]
