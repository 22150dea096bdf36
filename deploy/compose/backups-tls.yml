# Gives the services of backups.yml the operator's certificate. Use it with tls.yml.

x-common:
  - &operator
    volumes: ["operator-tls:/tls:ro"]
    depends_on: {certificate-of-operator: {condition: service_completed_successfully}}

services:
  backups:
    <<: *operator
    # Variables would also apply to the health check, but the process serves HTTP without TLS.
    command: [backups, run, --tls-ca=/tls/ca.crt, --tls-certificate=/tls/tls.crt, --tls-key=/tls/tls.key]
    environment:
      SERIATIM_TLS_CRL: ${SERIATIM_CONTAINER_CRL:-}
  repository:
    <<: *operator
    environment:
      SERIATIM_TLS_CA: /tls/ca.crt
      SERIATIM_TLS_CERTIFICATE: /tls/tls.crt
      SERIATIM_TLS_KEY: /tls/tls.key
