# One image with all binaries; the container's command selects one. They need no init process: they handle SIGTERM as
# PID 1 and start no children.

FROM rust:1.95-slim-bookworm AS build
RUN apt-get update \
    && apt-get install --yes --no-install-recommends build-essential curl jq libclang-dev unzip \
    && rm -rf /var/lib/apt/lists/*
ENV XDG_CACHE_HOME=/cache
WORKDIR /src
COPY . .
# A release sets this to --optimized.
ARG PACKAGE_FLAGS=
RUN [ -z "$PACKAGE_FLAGS" ] || rustup component add llvm-tools
# The caches speed up later builds. They are not part of the image, so the packages are copied out.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/cache \
    --mount=type=cache,target=/src/target \
    bash scripts/build/package $PACKAGE_FLAGS && cp -r target/package /packages

# For users without Docker: docker build --target packages --output packages .
FROM scratch AS packages
COPY --from=build /packages /

FROM debian:bookworm-slim
# Volumes belong to this user id. Without these lines the package would choose any free one.
RUN groupadd --gid 10001 bazaar \
    && useradd --uid 10001 --gid bazaar --no-create-home --home-dir /var/lib/bazaar --shell /usr/sbin/nologin bazaar
# The base image would exclude the docs and third-party licences. curl is for the unpublished admin ports, and the
# CAs are for a trace collector.
RUN --mount=from=packages,target=/packages \
    apt-get update \
    && apt-get install --yes --no-install-recommends \
        --option 'Dpkg::Options::=--path-include=/usr/share/doc/stock-bazaar/*' /packages/*.deb ca-certificates curl \
    && rm -rf /var/lib/apt/lists/*
# For compose.yaml. A new volume gets the owner of the directory on which it is mounted.
RUN install --directory --owner=bazaar --group=bazaar /data/order-1 /data/order-2 /data/order-3 /data/catalog
COPY --chmod=644 deploy/compose/cluster.toml /etc/bazaar/compose.toml
# Data is in a subdirectory, because the top of a volume may contain lost+found.
ENV BAZAAR_CONFIG=/etc/bazaar/cluster.toml \
    BAZAAR_ORDER_DATA=/var/lib/bazaar/replica \
    BAZAAR_CATALOG_DATA=/var/lib/bazaar/catalog
WORKDIR /var/lib/bazaar
USER 10001:10001
CMD ["bazaar", "--help"]
