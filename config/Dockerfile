# Build from the repository's root:
#
#   docker build -f config/Dockerfile -t highwater .
FROM rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --bin highwater

FROM debian:bookworm-slim
# curl is for the health check, and the root certificates for HTTPS to object stores and identity providers.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl && rm -rf /var/lib/apt/lists/*
# New volumes at these paths take their owner from the image.
RUN install -d -o 65532 -g 65532 /var/lib/highwater /etc/highwater/tls
COPY --from=build /source/target/release/highwater /usr/local/bin/highwater

USER 65532:65532
WORKDIR /var/lib/highwater
EXPOSE 7420/udp 7420/tcp 7421/udp 7422/udp 7423/tcp 9092/tcp 9876/tcp 8081/tcp 5672/tcp
HEALTHCHECK --interval=10s --start-period=10m CMD ["curl", "-fsS", "http://127.0.0.1:7423/health/ready"]
ENTRYPOINT ["highwater"]
CMD ["serve", "--config", "/etc/highwater/node.toml"]
