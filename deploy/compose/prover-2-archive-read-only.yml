# Like archive-read-only.yml, for the second prover.

services:
  prover-2:
    environment:
      SERIATIM_ARCHIVE: ${SERIATIM_PROVER_ARCHIVE:?}
      SERIATIM_ARCHIVE_KEY_FILE: /keys/backup.key
      SERIATIM_ARCHIVE_ENV: /keys/archive.env
    volumes: ["archive-key:/keys:ro"]
    depends_on: {archive-key: {condition: service_completed_successfully}}
