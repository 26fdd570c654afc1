# Builds the Debian package from source, and installs it in a slim image. From the source tree:
#
#   docker build -f packaging/Dockerfile -t tinykv .
#
# See docs/operating/containers.md for how to run the image.

# Both stages use the same Debian release, so that the binary finds its C library.
FROM rust:1.100.1-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends python3
WORKDIR /src
COPY . .
# The commit that `tinykv version` prints. The build context has no git history.
ARG TINYKV_BUILD_COMMIT=unknown
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/src/target,sharing=locked \
    cargo fetch --locked \
    && cargo build --locked --release -p tinykv --bin tinykv \
    && cargo xtask package --out /packages

FROM debian:bookworm-slim
# The slim image omits /usr/share/doc, which holds the licence notices.
RUN echo "path-include /usr/share/doc/tinykv/*" > /etc/dpkg/dpkg.cfg.d/tinykv
# Volumes outlive images, so the user has a fixed ID.
RUN groupadd --system --gid 999 tinykv \
    && useradd --system --uid 999 --gid 999 --home-dir /var/lib/tinykv tinykv
# The Helm chart's updater needs curl and jq.
RUN --mount=from=build,source=/packages,target=/packages \
    apt-get update \
    && apt-get install -y --no-install-recommends /packages/tinykv_*.deb curl jq \
    && rm -rf /var/lib/apt/lists/*
USER 999:999
# With these addresses, a node starts only with TLS or with the setting security.insecure.
ENV TINYKV_CONFIG_FILE=/etc/tinykv/tinykv.toml \
    TINYKV_SCHEDULER__ADDR=[::]:2379 \
    TINYKV_SERVER__ADDR=[::]:20160 \
    TINYKV_SERVER__STATUS_ADDR=[::]:20180
VOLUME /var/lib/tinykv
EXPOSE 2379 20160 20180
ENTRYPOINT ["tinykv"]
CMD ["start"]
