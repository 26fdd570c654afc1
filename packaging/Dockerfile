# An image of the Debian package. The build context must contain the package:
#
#   cargo xtask package --out packages && docker build -f packaging/Dockerfile -t tinykv packages
#   docker run -p 2379:2379 -p 20160:20160 -v tinykv:/var/lib/tinykv tinykv
FROM debian:bookworm-slim
COPY tinykv_*.deb /tmp/
# The slim image omits /usr/share/doc, which holds the licence notices.
RUN echo "path-include /usr/share/doc/tinykv/*" > /etc/dpkg/dpkg.cfg.d/tinykv
RUN apt-get update \
    && apt-get install -y --no-install-recommends /tmp/tinykv_*.deb \
    && rm -rf /tmp/tinykv_*.deb /var/lib/apt/lists/*
USER tinykv
ENV TINYKV_CONFIG_FILE=/etc/tinykv/tinykv.toml
ENV TINYKV_SCHEDULER__ADDR=0.0.0.0:2379 TINYKV_SERVER__ADDR=0.0.0.0:20160
VOLUME /var/lib/tinykv
EXPOSE 2379 20160 20180
ENTRYPOINT ["tinykv"]
CMD ["start"]
