# Backs up the ledger continuously into an encrypted repository. With TLS, add backups-tls.yml. See README.md.
#
# Without `seriatim init`, prepare this directory as follows. Keep a copy of the key elsewhere, because it decrypts the backups.
#
#   seriatim key secrets/keys/backups/backup.key
#   cp storage.env secrets/storage.env                         (the bucket's credentials, as NAME=value lines)
#   echo SERIATIM_BACKUP_REPOSITORY=s3://backups/venue >>.env  (or /var/lib/seriatim/repository, on the volume `backups`)
#   docker compose -f docker-compose.yml -f backups.yml up --detach

x-common:
  - &role {file: common.yml, service: role}
  - &step {file: common.yml, service: step}
  - &storage "${SERIATIM_INIT_DIR:-.}/secrets/${SERIATIM_STORAGE_FILE:-storage.env}"
  - &repository
    SERIATIM_BACKUP_REPOSITORY: ${SERIATIM_BACKUP_REPOSITORY:?set it to a URL such as s3://BUCKET/PATH}
    SERIATIM_BACKUP_KEY_FILE: /keys/backup.key
    # Temporary copies of a snapshot do not fit into /tmp.
    TMPDIR: /var/lib/seriatim
  - &made {condition: service_completed_successfully}

services:
  backup-key:
    extends: *step
    # Root with these capabilities can read the operator's private files, and hand the copies to the image's user.
    user: "0:0"
    cap_add: [DAC_OVERRIDE, CHOWN]
    command: [copy-secrets, /secrets, /keys]
    volumes:
      - {type: bind, source: "${SERIATIM_INIT_DIR:-.}/secrets/keys/backups", target: /secrets, read_only: true}
      - backup-key:/keys

  # Its volume records that the repository exists, so that the loss of the repository is detected.
  backups:
    extends: *role
    command: [backups, run]
    mem_limit: ${SERIATIM_BACKUPS_MEMORY:-1g}
    cpu_shares: 256
    env_file: [*storage]
    environment:
      <<: *repository
      # Every quorum of five nodes includes one of these.
      SERIATIM_ENDPOINTS: node-1:7400,node-2:7400,node-3:7400
      SERIATIM_BACKUP_STATE_DIR: /var/lib/seriatim
      # Passed to the container only if set.
      SERIATIM_BACKUP_EVERY:
      SERIATIM_BACKUP_LOG_EVERY:
      SERIATIM_BACKUP_KEEP:
      SERIATIM_BACKUP_KEEP_LOG:
      SERIATIM_BACKUP_SCRUB_BYTES_PER_SECOND:
      SERIATIM_BACKUP_CONTINUE_FROM:
      SERIATIM_BACKUP_PREVIOUS_KEY_FILE:
      SERIATIM_ACCEPT_LOST:
    volumes: ["backups:/var/lib/seriatim", "backup-key:/keys:ro"]
    depends_on:
      backup-key: *made
      node-1: {condition: service_healthy}
      node-2: {condition: service_healthy}
      node-3: {condition: service_healthy}

  # Runs a command that reads a repository: docker compose run --rm repository backups list
  repository:
    extends: *step
    profiles: [repository]
    mem_limit: ${SERIATIM_NODE_MEMORY:-2g}
    env_file: [*storage]
    environment: *repository
    volumes: ["backups:/var/lib/seriatim", "backup-key:/keys:ro", "node-1:/restore"]
    depends_on: {backup-key: *made}

  # Serves the prover checkpoints that an audit needs if the ledger has no archive.
  prover:
    ports: ["127.0.0.1:${SERIATIM_PROVER_PORT:-7680}:7480"]

volumes:
  backups:
  backup-key:
