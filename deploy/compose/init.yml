# Uses the signing keys that `seriatim init` wrote, instead of creating keys. Its compose.env selects this file.

x-common:
  # Root with these capabilities can read the operator's private files, and hand the copies to the image's user.
  - &copy
    user: "0:0"
    cap_add: [DAC_OVERRIDE, CHOWN]
  - &secrets {type: bind, target: /secrets, read_only: true}

services:
  validator-key:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/keys/validator"}]
    command: [copy-secrets, /secrets, /keys]
  prover-key:
    <<: *copy
    volumes: [{<<: *secrets, source: "${SERIATIM_INIT_DIR:?}/secrets/keys/prover"}]
    command: [copy-secrets, /secrets, /var/lib/seriatim]
