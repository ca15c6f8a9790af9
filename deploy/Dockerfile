# The image of a node: the program, the libraries that it needs, and the certificates of public authorities.
# It has no shell, and runs as a user without rights on a read-only file system.
#
#   docker build -f deploy/Dockerfile -t tidegate .
#   docker build -f deploy/Dockerfile -t tidegate-ratelimit --target ratelimit .

# Name a digest to repeat a build. The base needs Rust and Debian's libraries.
ARG BASE=rust:1-bookworm
FROM ${BASE} AS build
RUN cargo install --locked --features cli cargo-about@0.9.3
WORKDIR /src
COPY . .
# The metric tidegate_build_info shows it: --build-arg TIDEGATE_COMMIT=$(git rev-parse HEAD)
ARG TIDEGATE_COMMIT=""
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --locked --profile dist -p tidegate-node --features jemalloc --bin tidegate \
    && deploy/image/rootfs target/dist/tidegate /rootfs \
    && cargo about generate --locked --all-features --fail --target "$(rustc --print host-tuple)" --manifest-path crates/node/Cargo.toml \
        --output-file /rootfs/usr/share/doc/tidegate/THIRD-PARTY-LICENSES.txt about.hbs

FROM scratch AS runtime
ARG TIDEGATE_COMMIT=""
LABEL org.opencontainers.image.title="Tidegate" \
      org.opencontainers.image.description="A rate limiter for APIs that run in several regions" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0" \
      org.opencontainers.image.revision="${TIDEGATE_COMMIT}"
COPY --from=build /rootfs /
# For `docker exec … tidegate check`.
ENV PATH=/usr/local/bin
USER 65532:65532
# Checks, operators and metrics, other nodes. As /bin/ratelimit: gRPC and debugging too.
EXPOSE 8080 9090 7946/udp 8081 6070
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/tidegate"]
CMD ["serve", "--config", "/etc/tidegate/node.toml"]

# In place of envoyproxy/ratelimit, for deployments that name no command.
FROM runtime AS ratelimit
ENTRYPOINT ["/bin/ratelimit"]
CMD []

# The last stage is the default.
FROM runtime
