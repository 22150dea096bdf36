# Like archive.yml, but the prover gets only the read-only credentials of `seriatim init --archive-env`.

services:
  archive-key:
    extends: {file: common.yml, service: step}
    # Root with these capabilities can read the operator's private files, and hand the copies to the image's user.
    user: "0:0"
    cap_add: [DAC_OVERRIDE, CHOWN]
    command: [copy-secrets, /secrets, /keys]
    volumes:
      - {type: bind, source: "${SERIATIM_INIT_DIR:?}/secrets/keys/archive", target: /secrets, read_only: true}
      - archive-key:/keys
  prover:
    environment:
      SERIATIM_ARCHIVE: ${SERIATIM_PROVER_ARCHIVE:?}
      SERIATIM_ARCHIVE_KEY_FILE: /keys/backup.key
      SERIATIM_ARCHIVE_ENV: /keys/archive.env
    volumes: ["archive-key:/keys:ro"]
    depends_on: {archive-key: {condition: service_completed_successfully}}

volumes:
  archive-key:
