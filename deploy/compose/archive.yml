# Lets the prover recover from the archive. Use it with backups.yml. Without `seriatim init`, set these in .env:
#
#   SERIATIM_BACKUP_KEEP_LOG=forever
#   SERIATIM_PROVER_ARCHIVE=s3://backups/venue  (or /backups/repository, on the volume `backups`)

services:
  prover:
    env_file: ["${SERIATIM_INIT_DIR:-.}/secrets/${SERIATIM_STORAGE_FILE:-storage.env}"]
    environment:
      SERIATIM_ARCHIVE: ${SERIATIM_PROVER_ARCHIVE:?set it to the URL of the repository, or to /backups/repository}
      SERIATIM_ARCHIVE_KEY_FILE: /keys/backup.key
    volumes: ["backup-key:/keys:ro", "backups:/backups:ro"]
    depends_on: {backup-key: {condition: service_completed_successfully}}
