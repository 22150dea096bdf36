# Seriatim on one machine: three nodes, three validators, one prover, one desk. See README.md.
#
#   docker compose up --detach                                 (the first time after docker compose build)
#   docker compose up --detach --scale validator=5
#   docker compose -f docker-compose.yml -f five.yml up --detach
#   docker compose --profile workload --profile observability up

x-common:
  - &role {file: common.yml, service: role}
  - &node {file: common.yml, service: node}
  - &step {file: common.yml, service: step}
  - &observer {file: common.yml, service: observer}
  - &nodes node-1:7400,node-2:7400,node-3:7400
  - &nodes-are-ready
    node-1: {condition: service_healthy}
    node-2: {condition: service_healthy}
    node-3: {condition: service_healthy}

services:
  node-1:
    extends: *node
    # Only this service builds the shared image: concurrent builds of one tag conflict.
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: "${SERIATIM_TARGET:-production}"}
    environment: {SERIATIM_ID: "${SERIATIM_NUMBER_1:-1}", SERIATIM_HTTP_ADVERTISE: "node-1:7480"}
    volumes: ["node-1:/var/lib/seriatim"]
    ports: ["127.0.0.1:${SERIATIM_PORT_1:-7401}:7400", "127.0.0.1:${SERIATIM_HTTP_PORT_1:-7481}:7480"]
  node-2:
    extends: *node
    environment: {SERIATIM_ID: "${SERIATIM_NUMBER_2:-2}", SERIATIM_HTTP_ADVERTISE: "node-2:7480"}
    volumes: ["node-2:/var/lib/seriatim"]
    ports: ["127.0.0.1:${SERIATIM_PORT_2:-7402}:7400", "127.0.0.1:${SERIATIM_HTTP_PORT_2:-7482}:7480"]
  node-3:
    extends: *node
    environment: {SERIATIM_ID: "${SERIATIM_NUMBER_3:-3}", SERIATIM_HTTP_ADVERTISE: "node-3:7480"}
    volumes: ["node-3:/var/lib/seriatim"]
    ports: ["127.0.0.1:${SERIATIM_PORT_3:-7403}:7400", "127.0.0.1:${SERIATIM_HTTP_PORT_3:-7483}:7480"]

  # All validators share one key.
  validator-key:
    extends: *step
    command: [key, /keys/validator.key]
    volumes: ["validator-key:/keys"]
  admit-validators:
    extends: *step
    command: [admin, add-validator, --key-file, /keys/validator.key]
    volumes: ["validator-key:/keys:ro"]
    depends_on:
      <<: *nodes-are-ready
      validator-key: {condition: service_completed_successfully}
  validator:
    extends: *role
    command: [validator]
    scale: ${SERIATIM_VALIDATORS:-3}
    mem_limit: ${SERIATIM_VALIDATOR_MEMORY:-1g}
    environment:
      SERIATIM_ADVERTISE: "{hostname}:7400"
      SERIATIM_NODES: *nodes
      SERIATIM_KEY_FILE: /keys/validator.key
    volumes: ["validator-key:/keys:ro"]
    depends_on:
      admit-validators: {condition: service_completed_successfully}

  prover-key:
    extends: *step
    command: [key, /var/lib/seriatim/prover.key]
    volumes: ["prover:/var/lib/seriatim"]
  admit-prover:
    extends: *step
    command: [admin, add-prover, --key-file, /var/lib/seriatim/prover.key]
    volumes: ["prover:/var/lib/seriatim:ro"]
    depends_on:
      <<: *nodes-are-ready
      prover-key: {condition: service_completed_successfully}
  prover:
    extends: *role
    command: [prover]
    mem_limit: ${SERIATIM_PROVER_MEMORY:-2g}
    # A quarter of the default, so that proofs do not delay commits.
    cpu_shares: 256
    environment:
      SERIATIM_NODES: *nodes
      # Passed to the container only if set.
      SERIATIM_REPLAY_COPY:
    volumes: ["prover:/var/lib/seriatim"]
    depends_on:
      admit-prover: {condition: service_completed_successfully}

  # Its volume holds the parties' keys and the administrator's token.
  desk:
    extends: *role
    command: desk ${SERIATIM_DESK_OPTIONS:-}
    mem_limit: ${SERIATIM_DESK_MEMORY:-1g}
    environment: {SERIATIM_ENDPOINTS: *nodes, SERIATIM_HTTP_LISTEN: "0.0.0.0:7800"}
    volumes: ["desk:/var/lib/seriatim"]
    ports: ["127.0.0.1:${SERIATIM_DESK_PORT:-7800}:7800"]
    depends_on: *nodes-are-ready

  # Settles at a fixed rate for a fixed time, then audits the result.
  workload:
    extends: *step
    profiles: [workload]
    command:
      - bench
      - load
      - --endpoints=node-1:7400,node-2:7400,node-3:7400
      - --rate=${SERIATIM_WORKLOAD_RATE:-100}
      - --duration=${SERIATIM_WORKLOAD_SECONDS:-120}
    depends_on:
      <<: *nodes-are-ready
      admit-validators: {condition: service_completed_successfully}

  collector:
    extends: *observer
    image: otel/opentelemetry-collector-contrib:0.152.0
    profiles: [observability]
    command: [--config=/etc/collector.yaml]
    volumes: ["./observability/collector.yaml:/etc/collector.yaml:ro"]
    depends_on: [traces]
  traces:
    extends: *observer
    image: grafana/tempo:2.8.2
    profiles: [observability]
    command: [-config.file=/etc/tempo.yaml]
    # In some versions, the image's user cannot write to a new volume.
    user: "0:0"
    cap_add: [DAC_OVERRIDE]
    volumes: ["./observability/tempo.yaml:/etc/tempo.yaml:ro", "traces:/var/tempo"]
  prometheus:
    extends: *observer
    image: prom/prometheus:v3.5.0
    profiles: [observability]
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=7d]
    volumes:
      - ./observability/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../observability/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:${SERIATIM_PROMETHEUS_PORT:-9090}:9090"]
  grafana:
    extends: *observer
    image: grafana/grafana:12.1.1
    profiles: [observability]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      # Viewers cannot open Explore, which shows the traces.
      GF_AUTH_ANONYMOUS_ORG_ROLE: Editor
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes:
      - ./observability/datasources.yaml:/etc/grafana/provisioning/datasources/seriatim.yaml:ro
      - ./observability/dashboards.yaml:/etc/grafana/provisioning/dashboards/seriatim.yaml:ro
      - ../observability/dashboards:/etc/seriatim/dashboards:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:${SERIATIM_GRAFANA_PORT:-3000}:3000"]
    depends_on: [prometheus, traces]

volumes:
  node-1:
  node-2:
  node-3:
  validator-key:
  prover:
  desk:
  traces:
  prometheus:
  grafana:
