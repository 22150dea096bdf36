# A second prover with its own key. Each prover can recover from the other. The compose.env of `seriatim init` selects this file.

x-common:
  - &step {file: common.yml, service: step}
  - &made {condition: service_completed_successfully}

services:
  prover-2-key:
    extends: *step
    # Root with these capabilities can read the operator's private files, and hand the copies to the image's user.
    user: "0:0"
    cap_add: [DAC_OVERRIDE, CHOWN]
    command: [copy-secrets, /secrets, /var/lib/seriatim]
    volumes:
      - {type: bind, source: "${SERIATIM_INIT_DIR:?}/secrets/keys/prover-2", target: /secrets, read_only: true}
      - prover-2:/var/lib/seriatim
  admit-prover-2:
    extends: *step
    command: [admin, add-prover, --key-file, /var/lib/seriatim/prover.key]
    volumes: ["prover-2:/var/lib/seriatim:ro"]
    depends_on: {prover-2-key: *made, admit-prover: *made}
  prover-2:
    extends: {file: common.yml, service: role}
    command: [prover]
    mem_limit: ${SERIATIM_PROVER_MEMORY:-2g}
    cpu_shares: 256
    environment: {SERIATIM_NODES: "${SERIATIM_PROVER_NODES:?}", SERIATIM_PEERS: "prover:7480"}
    volumes: ["prover-2:/var/lib/seriatim"]
    depends_on: {admit-prover-2: *made}
  prover:
    environment: {SERIATIM_PEERS: "prover-2:7480"}

volumes:
  prover-2:
