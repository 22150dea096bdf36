# Secures nodes 4 and 5. Use it with tls.yml and five.yml.

x-common:
  - &step {file: common.yml, service: step}
  - &tls
    SERIATIM_TLS_CA: /tls/ca.crt
    SERIATIM_TLS_CERTIFICATE: /tls/tls.crt
    SERIATIM_TLS_KEY: /tls/tls.key
    SERIATIM_TLS_CRL: ${SERIATIM_CONTAINER_CRL:-}
    SERIATIM_REQUIRE_CLIENT_CERTIFICATE:
  - &made {condition: service_completed_successfully}

services:
  certificate-of-node-4:
    extends: *step
    command: [cert, issue, "node/${SERIATIM_NUMBER_4:-4}", --authority, /keys, --out, /tls, --file, tls, --name, node-4]
    volumes: ["authority:/keys:ro", "node-4-tls:/tls"]
    depends_on: {authority: *made}
  node-4:
    environment: *tls
    volumes: ["node-4-tls:/tls:ro"]
    depends_on: {certificate-of-node-4: *made}
  join-4:
    environment: *tls
    volumes: ["operator-tls:/tls:ro"]
    depends_on: {certificate-of-operator: *made}
  certificate-of-node-5:
    extends: *step
    command: [cert, issue, "node/${SERIATIM_NUMBER_5:-5}", --authority, /keys, --out, /tls, --file, tls, --name, node-5]
    volumes: ["authority:/keys:ro", "node-5-tls:/tls"]
    depends_on: {authority: *made}
  node-5:
    environment: *tls
    volumes: ["node-5-tls:/tls:ro"]
    depends_on: {certificate-of-node-5: *made}
  join-5:
    environment: *tls
    volumes: ["operator-tls:/tls:ro"]
    depends_on: {certificate-of-operator: *made}

volumes:
  node-4-tls:
  node-5-tls:
