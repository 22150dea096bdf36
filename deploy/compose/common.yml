# Shared definitions for the other Compose files. Not usable alone.

services:
  # One binary, no shell, a read-only root file system.
  seriatim:
    image: ${SERIATIM_IMAGE:-seriatim:local}
    user: "65532:65532"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    pids_limit: 512
    tmpfs: ["/tmp:size=64m,mode=1777,noexec,nosuid"]
    stop_grace_period: 45s
    logging:
      driver: json-file
      options: {max-size: 10m, max-file: "3"}
    environment:
      SERIATIM_CLUSTER: ${SERIATIM_CLUSTER:-local}
      SERIATIM_LOG_FORMAT: ${SERIATIM_LOG_FORMAT:-json}
      SERIATIM_LOG: ${SERIATIM_LOG:-}
      # Traces are off without an endpoint. With one, 1 % of submissions are sampled.
      OTEL_EXPORTER_OTLP_ENDPOINT: ${OTEL_EXPORTER_OTLP_ENDPOINT:-}
      OTEL_TRACES_SAMPLER: ${OTEL_TRACES_SAMPLER:-parentbased_traceidratio}
      OTEL_TRACES_SAMPLER_ARG: ${OTEL_TRACES_SAMPLER_ARG:-0.01}

  # A long-running process. Its health check tests readiness.
  role:
    extends: seriatim
    restart: unless-stopped
    healthcheck:
      test: [CMD, /usr/bin/seriatim, health, ready]
      interval: 3s
      timeout: 3s
      retries: 5
      start_period: 60s

  node:
    extends: role
    command: [node]
    mem_limit: ${SERIATIM_NODE_MEMORY:-2g}
    environment:
      # The initial Raft members. Do not add nodes that join later.
      SERIATIM_MEMBERS: ${SERIATIM_NUMBER_1:-1}=node-1:7400,${SERIATIM_NUMBER_2:-2}=node-2:7400,${SERIATIM_NUMBER_3:-3}=node-3:7400
      SERIATIM_INITIALIZE: ${SERIATIM_INITIALIZE:-true}
      SERIATIM_MAX_RTT_MS: ${SERIATIM_MAX_RTT_MS:-100}
      SERIATIM_PREFERRED_LEADERS: ${SERIATIM_PREFERRED_LEADERS:-}
      # Passed to the container only if set.
      SERIATIM_INITIALIZE_UNTIL:
      SERIATIM_GOVERNED:
      SERIATIM_ACCEPT_STATE:
      SERIATIM_CACHE_BYTES:
      SERIATIM_BACKGROUND_THREADS:
      SERIATIM_WRITE_BYTES_PER_SECOND:

  # A one-off command that is safe to repeat.
  step:
    extends: seriatim
    mem_limit: 1g
    environment:
      SERIATIM_ENDPOINTS: node-1:7400,node-2:7400,node-3:7400
    healthcheck: {disable: true}

  # Third-party images.
  observer:
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    pids_limit: 512
    mem_limit: 1g
    tmpfs: ["/tmp:size=64m"]
    logging:
      driver: json-file
      options: {max-size: 10m, max-file: "3"}
