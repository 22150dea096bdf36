# Adds two nodes to a new or running cluster. They join, catch up and become voters.
#
#   docker compose -f docker-compose.yml -f five.yml up --detach

x-common:
  - &node {file: common.yml, service: node}
  - &step {file: common.yml, service: step}
  # A node is not ready until it has joined, so the join step does not wait for readiness.
  - &started
    test: [CMD, /usr/bin/seriatim, health, startup]

services:
  node-4:
    extends: *node
    healthcheck: *started
    environment: {SERIATIM_ID: "${SERIATIM_NUMBER_4:-4}", SERIATIM_ADVERTISE: "node-4:7400", SERIATIM_HTTP_ADVERTISE: "node-4:7480"}
    volumes: ["node-4:/var/lib/seriatim"]
    ports: ["127.0.0.1:${SERIATIM_PORT_4:-7404}:7400", "127.0.0.1:${SERIATIM_HTTP_PORT_4:-7484}:7480"]
  node-5:
    extends: *node
    healthcheck: *started
    environment: {SERIATIM_ID: "${SERIATIM_NUMBER_5:-5}", SERIATIM_ADVERTISE: "node-5:7400", SERIATIM_HTTP_ADVERTISE: "node-5:7480"}
    volumes: ["node-5:/var/lib/seriatim"]
    ports: ["127.0.0.1:${SERIATIM_PORT_5:-7405}:7400", "127.0.0.1:${SERIATIM_HTTP_PORT_5:-7485}:7480"]

  # The membership changes one node at a time.
  join-4:
    extends: *step
    command: [admin, join, "${SERIATIM_NUMBER_4:-4}", "node-4:7400"]
    depends_on:
      node-1: {condition: service_healthy}
      node-4: {condition: service_healthy}
  join-5:
    extends: *step
    command: [admin, join, "${SERIATIM_NUMBER_5:-5}", "node-5:7400"]
    depends_on:
      join-4: {condition: service_completed_successfully}
      node-5: {condition: service_healthy}

  # Validators, the prover and the desk use all five nodes.
  validator: {environment: {SERIATIM_NODES: &five "node-1:7400,node-2:7400,node-3:7400,node-4:7400,node-5:7400"}}
  prover: {environment: {SERIATIM_NODES: *five}}
  desk: {environment: {SERIATIM_ENDPOINTS: *five}}

volumes:
  node-4:
  node-5:
