# A cluster of three nodes for development, without TLS. Each node runs a scheduler and a store.
#
#   TINYKV_STORAGE__KEY_MODE=txn docker compose -f packaging/compose.yaml up --wait
#
# See docs/operating/containers.md.
name: tinykv

x-node: &node
  build:
    context: ..
    dockerfile: packaging/Dockerfile
  environment:
    TINYKV_SCHEDULER__INITIAL_CLUSTER: node1:2379,node2:2379,node3:2379
    # The nodes serve the project's network without TLS. The host publishes them only on loopback.
    TINYKV_SECURITY__INSECURE: "true"
    # A connection to a published port does not arrive over the container's loopback interface.
    TINYKV_HTTP__ALLOW_REMOTE: "true"
    TINYKV_HTTP__DATA_API: "true"
    TINYKV_MEMORY__LIMIT: 512MiB
    # This is also the image's default.
    TINYKV_GC__LIFE_TIME: 24h
    # Compose takes the value from the shell. A fixed one would stop a cluster that has the other mode.
    TINYKV_STORAGE__KEY_MODE:
  healthcheck:
    test: [CMD-SHELL, "tinykv probe 127.0.0.1:2379 && tinykv probe 127.0.0.1:20180"]
    interval: 2s
    start_period: 5m
  restart: unless-stopped
  # A node takes up to 5 seconds to transfer its leaders, and up to 10 to finish its requests.
  stop_grace_period: 30s

services:
  node1:
    <<: *node
    command: start --advertise-scheduler-addr node1:2379 --advertise-addr node1:20160
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["node1:/var/lib/tinykv"]
  node2:
    <<: *node
    command: start --advertise-scheduler-addr node2:2379 --advertise-addr node2:20160
    ports: ["127.0.0.1:2380:2379"]
    volumes: ["node2:/var/lib/tinykv"]
  node3:
    <<: *node
    command: start --advertise-scheduler-addr node3:2379 --advertise-addr node3:20160
    ports: ["127.0.0.1:2381:2379"]
    volumes: ["node3:/var/lib/tinykv"]

volumes:
  node1:
  node2:
  node3:
