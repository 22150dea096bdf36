# Secures the second prover. Use it with tls.yml and prover-2.yml.

x-common:
  - &tls
    SERIATIM_TLS_CA: /tls/ca.crt
    SERIATIM_TLS_CERTIFICATE: /tls/tls.crt
    SERIATIM_TLS_KEY: /tls/tls.key
    SERIATIM_TLS_CRL: ${SERIATIM_CONTAINER_CRL:-}
    SERIATIM_REQUIRE_CLIENT_CERTIFICATE:
  - &made {condition: service_completed_successfully}

services:
  admit-prover-2:
    environment: *tls
    volumes: ["operator-tls:/tls:ro"]
    depends_on: {certificate-of-operator: *made}
  prover-2:
    environment: *tls
    volumes: ["prover-tls:/tls:ro"]
    depends_on: {certificate-of-prover: *made}
