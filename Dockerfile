# Build with `docker build --tag conclave .`. scripts/image.sh selects the files, and packs the same image without Docker.
FROM rust:1.100-slim-bookworm AS build
# The base image has only a C compiler. Debian drops old package versions, so none is pinned.
# hadolint ignore=DL3008
RUN apt-get update \
  && apt-get install --yes --no-install-recommends g++ libclang-dev make \
  && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY . .
ARG TARGETARCH
# The caches keep RocksDB and the dependencies between builds. Cargo compares modification times, which COPY preserves,
# so without `touch` it could take the programs of another checkout for current.
RUN --mount=type=cache,id=conclave-registry,target=/usr/local/cargo/registry,sharing=locked \
  --mount=type=cache,id=conclave-build-$TARGETARCH,target=/cache,sharing=locked \
  find . -type f -exec touch {} + \
  && CONCLAVE_CACHE=/cache CARGO_TARGET_DIR=/cache/target scripts/build.sh conclave conclavectl conclave-operator \
  && scripts/image.sh /image.tar conclave:docker /cache/target/release \
  && mkdir /files /image \
  && tar -C /image -xf /image.tar \
  && tar -C /files -xpf /image/layer.tar

FROM scratch AS conclave
COPY --from=build /files /
LABEL org.opencontainers.image.title="conclave" \
  org.opencontainers.image.description="A coordination service that speaks the etcd v3 API" \
  org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/usr/bin
WORKDIR /var/lib/conclave
EXPOSE 2379/tcp 2380/tcp
USER 65532:65532
HEALTHCHECK CMD ["/usr/bin/conclavectl", "endpoint", "health"]
ENTRYPOINT ["/usr/bin/conclave"]

# `--target kubeadm`. kubeadm's manifest names no user, and only root can read its keys and data.
FROM conclave AS kubeadm
# hadolint ignore=DL3002
USER 0:0

# The last stage is the default target.
FROM conclave
