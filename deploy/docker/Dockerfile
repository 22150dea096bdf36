# One image for every role and tool, on amd64 and arm64: the binary and its libraries, without a shell or package manager.
#
#   docker build -f deploy/docker/Dockerfile -t seriatim .
#
# The targets are `production` (the default), `quick` and `harness`; see README.md. They appear in order of build time, because
# Docker's legacy builder runs every stage that precedes its target. Dependencies have their own layers, which are reused until
# a manifest or Cargo.lock changes.

FROM rust:1.100.1-slim-bookworm AS tools
SHELL ["/bin/bash", "-euo", "pipefail", "-c"]
WORKDIR /src
ENV CARGO_INCREMENTAL=0
COPY scripts/prepare.sh scripts/
RUN . scripts/prepare.sh; install_packages; use_libz3; rm -rf /var/lib/apt/lists/*; mkdir /empty

# The workspace with real manifests and empty sources.
FROM tools AS manifests
COPY . .
RUN find . -type f \
        ! -name Cargo.toml ! -name Cargo.lock ! -path './.cargo/*' \
        ! -path ./scripts/prepare.sh ! -path ./scripts/rocksdb.sh ! -path ./scripts/rustc-wrapper \
        ! -path './*/src/lib.rs' ! -path './*/src/main.rs' ! -path './*/build.rs' -delete; \
    find . -path './*/src/lib.rs' -exec truncate -s 0 {} +; \
    for file in $(find . -type f \( -name main.rs -o -name build.rs \)); do echo 'fn main() {}' >"$file"; done; \
    find . -type d -empty -delete

# What all images have in common.
FROM scratch AS runtime
LABEL org.opencontainers.image.title="seriatim" \
      org.opencontainers.image.description="A settlement ledger: nodes, validators, provers and tools" \
      org.opencontainers.image.licenses="Apache-2.0"
# A new volume inherits the owner of its mount point.
COPY --from=tools --chown=65532:65532 /empty /var/lib/seriatim
COPY --from=tools --chown=65532:65532 /empty /keys
COPY --from=tools --chown=65532:65532 /empty /tls
COPY --from=tools --chown=65532:65532 /empty /restore
USER 65532:65532
WORKDIR /var/lib/seriatim
# Listen on all interfaces. SERIATIM_ADVERTISE sets the address that other processes connect to.
ENV SERIATIM_DATA_DIR=/var/lib/seriatim \
    SERIATIM_LISTEN=0.0.0.0:7400 \
    SERIATIM_HTTP_LISTEN=0.0.0.0:7480
EXPOSE 7400 7480
# On SIGTERM a node responds to admitted submissions, transfers leadership and closes its storage.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s --retries=3 CMD ["/usr/bin/seriatim", "health", "live"]
ENTRYPOINT ["/usr/bin/seriatim"]
CMD ["--help"]

FROM tools AS quick-build
COPY --from=manifests /src ./
RUN . scripts/prepare.sh; use_libraries; build_quickly seriatim
# What --version prints: --build-arg SERIATIM_COMMIT=$(git rev-parse --short HEAD)
ARG SERIATIM_COMMIT
COPY . .
# Cargo compares modification times, and the real sources may be older than the build of the empty ones.
RUN find . -path ./target -prune -o -name '*.rs' -exec touch {} +; \
    . scripts/prepare.sh; use_libraries; build_quickly seriatim; \
    deploy/docker/assemble /image target/debug/seriatim

FROM runtime AS quick
COPY --from=quick-build /image /

FROM quick-build AS harness-build
RUN . scripts/prepare.sh; use_libraries; build_quickly seriatim-lab; \
    deploy/docker/assemble /image target/debug/seriatim-lab

FROM runtime AS harness
LABEL org.opencontainers.image.title="seriatim-harness" \
      org.opencontainers.image.description="Seriatim with its test harness, for fault tests"
COPY --from=harness-build /image /
HEALTHCHECK NONE

FROM tools AS production-build
RUN . scripts/prepare.sh; install_packages curl jq procps; use_llvm_profdata; rm -rf /var/lib/apt/lists/*
COPY --from=manifests /src ./
RUN . scripts/prepare.sh; use_libraries; \
    cargo build --profile optimised --locked -p seriatim --bin seriatim
ARG SERIATIM_COMMIT
COPY . .
# build-optimised first removes what was built from the empty sources.
RUN scripts/build-optimised; deploy/docker/assemble /image target/optimised/seriatim

FROM runtime AS production
COPY --from=production-build /image /
