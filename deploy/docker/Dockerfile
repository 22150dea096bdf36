# One image for every role and tool, on amd64 and arm64: the binary and its libraries, without a shell or package manager.
#
#   docker build -f deploy/docker/Dockerfile -t seriatim .
#
# Dependencies have their own layer, which is reused until a manifest or Cargo.lock changes.

FROM rust:1.95.0-slim-bookworm AS tools
SHELL ["/bin/bash", "-euo", "pipefail", "-c"]
WORKDIR /src
COPY scripts/prepare.sh scripts/
# A compiler, libclang, libz3, and what scripts/build-optimised needs.
RUN . scripts/prepare.sh; install_packages curl jq; use_libz3; use_llvm_profdata; rm -rf /var/lib/apt/lists/*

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

FROM tools AS dependencies
COPY --from=manifests /src ./
RUN . scripts/prepare.sh; use_libraries; \
    cargo build --profile optimised --locked -p seriatim --bin seriatim

FROM dependencies AS build
# what --version prints: --build-arg SERIATIM_COMMIT=$(git rev-parse --short HEAD)
ARG SERIATIM_COMMIT
COPY . .
# It first removes what was built from the empty sources.
RUN scripts/build-optimised

# The binary without its debug information, every library that it loads, and the few files that the C library reads.
FROM build AS root
RUN mkdir -p /image/usr/bin /image/usr/lib /image/etc /image/tmp /empty; \
    chmod 1777 /image/tmp; \
    objcopy --strip-debug target/optimised/seriatim /image/usr/bin/seriatim; \
    # The loader keeps its path. Libraries go into its default search path.
    ldd target/optimised/seriatim | grep -o '/[^ ]*' | while read -r library; do \
        case "$library" in \
        */ld-linux*) install -D "$library" "/image$library" ;; \
        *) install -D -m 644 "$library" "/image/usr/lib/${library##*/}" ;; \
        esac; \
    done; \
    echo 'seriatim:x:65532:65532::/var/lib/seriatim:/sbin/nologin' >/image/etc/passwd; \
    echo 'seriatim:x:65532:' >/image/etc/group; \
    # Backups to object storage check its certificate against these.
    install -D -m 644 /etc/ssl/certs/ca-certificates.crt /image/etc/ssl/certs/ca-certificates.crt; \
    echo 'hosts: files dns' >/image/etc/nsswitch.conf; \
    # Fails if a library is missing.
    chroot /image /usr/bin/seriatim --version

FROM scratch
LABEL org.opencontainers.image.title="seriatim" \
      org.opencontainers.image.description="A settlement ledger: nodes, validators, provers and tools" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=root /image /
# A new volume inherits the owner of its mount point.
COPY --from=root --chown=65532:65532 /empty /var/lib/seriatim
COPY --from=root --chown=65532:65532 /empty /keys
COPY --from=root --chown=65532:65532 /empty /tls
USER 65532:65532
WORKDIR /var/lib/seriatim
# Listen on all interfaces. SERIATIM_ADVERTISE sets the address that others call.
ENV SERIATIM_DATA_DIR=/var/lib/seriatim \
    SERIATIM_LISTEN=0.0.0.0:7400 \
    SERIATIM_HTTP_LISTEN=0.0.0.0:7480
EXPOSE 7400 7480
# On SIGTERM a node answers admitted submissions, hands over the leadership and closes its disk.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s --retries=3 CMD ["/usr/bin/seriatim", "health", "live"]
ENTRYPOINT ["/usr/bin/seriatim"]
CMD ["--help"]
