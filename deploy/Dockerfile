# Build in the root of the repository: docker build -f deploy/Dockerfile -t sinew:0.7.0 .
#   --build-context binary=DIR   takes the faster binary from the unpacked archive of `cargo xtask dist`
#   --target kubeadm             builds the variant that replaces etcd in kubeadm
FROM docker.io/library/rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --package sinew

FROM scratch AS binary
COPY --from=build /source/target/release/sinew /source/LICENSE /

FROM docker.io/library/debian:bookworm-slim AS runtime
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates tini \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --home-dir /var/lib/sinew --shell /usr/sbin/nologin sinew \
    && install -d -o sinew -g sinew -m 700 /var/lib/sinew \
    && for name in etcd etcdctl etcdutl; do ln -s sinew "/usr/local/bin/$name"; done
COPY --from=binary /LICENSE* /usr/share/doc/sinew/
COPY --from=binary /sinew /usr/local/bin/sinew
COPY deploy/entrypoint.sh /usr/local/bin/entrypoint.sh
# This fails if the binary is for another architecture, or needs a newer C library.
RUN chmod 755 /usr/local/bin/entrypoint.sh && sinew --version
USER 10001:10001
WORKDIR /var/lib/sinew
EXPOSE 2379 2380
# Process 1 ignores signals that have no handler, and a node that waits for its cluster has none yet.
ENTRYPOINT ["tini", "--", "entrypoint.sh", "/var/lib/sinew/data"]

# kubeadm's pod names no user, and only root can read its keys and its data directory.
FROM runtime AS kubeadm
# hadolint ignore=DL3002
USER 0:0

# The last stage is the default.
FROM runtime
