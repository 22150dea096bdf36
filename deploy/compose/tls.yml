# Secures every connection with the cluster's own CA. Each `up` issues new certificates, which running processes load without
# a restart. Use it with docker-compose.yml, and for five nodes with five-tls.yml.
#
#   docker compose -f docker-compose.yml -f tls.yml up --detach
#   docker compose -f docker-compose.yml -f tls.yml -f five.yml -f five-tls.yml up --detach
#   docker compose -f docker-compose.yml -f tls.yml exec node-1 /usr/bin/seriatim admin status --endpoint node-1:7400
#
# The CA's key is in the volume `authority`, which no role mounts. Outside clients need the files of the volume `client-tls`:
#
#   docker cp "$(docker compose -f docker-compose.yml -f tls.yml ps --all --quiet certificate-of-client)":/tls client-tls

x-common:
  - &step {file: common.yml, service: step}
  # The process's own certificate. `seriatim init` sets the variables for the revocation list and for admission.
  - &tls
    SERIATIM_TLS_CA: /tls/ca.crt
    SERIATIM_TLS_CERTIFICATE: /tls/tls.crt
    SERIATIM_TLS_KEY: /tls/tls.key
    SERIATIM_TLS_CRL: ${SERIATIM_CONTAINER_CRL:-}
    SERIATIM_REQUIRE_CLIENT_CERTIFICATE:
  - &made {condition: service_completed_successfully}

services:
  authority:
    extends: *step
    command: [cert, authority, /keys]
    volumes: ["authority:/keys"]
  certificate-of-node-1:
    extends: *step
    command: [cert, issue, "node/${SERIATIM_NUMBER_1:-1}", --authority, /keys, --out, /tls, --file, tls, --name, node-1]
    volumes: ["authority:/keys:ro", "node-1-tls:/tls"]
    depends_on: {authority: *made}
  node-1:
    environment: *tls
    volumes: ["node-1-tls:/tls:ro"]
    depends_on: {certificate-of-node-1: *made}
  certificate-of-node-2:
    extends: *step
    command: [cert, issue, "node/${SERIATIM_NUMBER_2:-2}", --authority, /keys, --out, /tls, --file, tls, --name, node-2]
    volumes: ["authority:/keys:ro", "node-2-tls:/tls"]
    depends_on: {authority: *made}
  node-2:
    environment: *tls
    volumes: ["node-2-tls:/tls:ro"]
    depends_on: {certificate-of-node-2: *made}
  certificate-of-node-3:
    extends: *step
    command: [cert, issue, "node/${SERIATIM_NUMBER_3:-3}", --authority, /keys, --out, /tls, --file, tls, --name, node-3]
    volumes: ["authority:/keys:ro", "node-3-tls:/tls"]
    depends_on: {authority: *made}
  node-3:
    environment: *tls
    volumes: ["node-3-tls:/tls:ro"]
    depends_on: {certificate-of-node-3: *made}
  certificate-of-validator:
    extends: *step
    command: [cert, issue, validator, --authority, /keys, --out, /tls, --file, tls]
    volumes: ["authority:/keys:ro", "validator-tls:/tls"]
    depends_on: {authority: *made}
  certificate-of-prover:
    extends: *step
    command: [cert, issue, prover, --authority, /keys, --out, /tls, --file, tls]
    volumes: ["authority:/keys:ro", "prover-tls:/tls"]
    depends_on: {authority: *made}
  certificate-of-desk:
    extends: *step
    command: [cert, issue, desk, --authority, /keys, --out, /tls, --file, tls, --name, desk]
    volumes: ["authority:/keys:ro", "desk-tls:/tls"]
    depends_on: {authority: *made}
  certificate-of-operator:
    extends: *step
    command: [cert, issue, operator, --authority, /keys, --out, /tls, --file, tls]
    volumes: ["authority:/keys:ro", "operator-tls:/tls"]
    depends_on: {authority: *made}
  certificate-of-client:
    extends: *step
    command: [cert, issue, client, --authority, /keys, --out, /tls, --file, client]
    volumes: ["authority:/keys:ro", "client-tls:/tls"]
    depends_on: {authority: *made}
  validator:
    environment: *tls
    # The second volume keeps the last good revocation list.
    volumes: ["validator-tls:/tls:ro", /var/lib/seriatim]
    depends_on: {certificate-of-validator: *made}
  prover:
    environment: *tls
    volumes: ["prover-tls:/tls:ro"]
    depends_on: {certificate-of-prover: *made}
  desk:
    environment: *tls
    volumes: ["desk-tls:/tls:ro"]
    depends_on: {certificate-of-desk: *made}
  admit-validators:
    environment: *tls
    volumes: ["operator-tls:/tls:ro"]
    depends_on: {certificate-of-operator: *made}
  admit-prover:
    environment: *tls
    volumes: ["operator-tls:/tls:ro"]
    depends_on: {certificate-of-operator: *made}
  workload:
    environment: *tls
    volumes: ["operator-tls:/tls:ro"]
    depends_on: {certificate-of-operator: *made}
  # Reading metrics needs no client certificate. Every server certificate is valid for `localhost`.
  prometheus:
    volumes: ["./observability/prometheus-tls.yml:/etc/prometheus/prometheus.yml:ro", "client-tls:/tls:ro"]
    depends_on: {certificate-of-client: *made}

volumes:
  authority:
  node-1-tls:
  node-2-tls:
  node-3-tls:
  validator-tls:
  prover-tls:
  desk-tls:
  operator-tls:
  client-tls:
