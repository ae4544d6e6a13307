FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked --package purlin-cli --all-features

FROM debian:bookworm-slim
# The root certificates are for outgoing HTTPS and for PostgreSQL.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 purlin \
    && useradd --uid 10001 --gid purlin --home-dir /data --shell /usr/sbin/nologin purlin \
    && install --directory --owner purlin --group purlin /data
COPY --from=build /src/target/release/purlin /usr/local/bin/purlin
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
WORKDIR /data
ENV PURLIN_NODE__DATA_DIR=/data \
    MALLOC_ARENA_MAX=2 \
    PURLIN_CLUSTER__BIND=0.0.0.0:7400 \
    PURLIN_HTTP__BIND=0.0.0.0:4900
VOLUME /data
EXPOSE 4900/tcp 7400/tcp 7400/udp
# As PID 1, purlin reaps orphans and forwards signals, so the image needs no other init process.
ENTRYPOINT ["purlin"]
CMD ["node", "--config", "/etc/purlin/purlin.toml"]
