# Three nodes on one machine, without TLS: docker compose -f deploy/compose.yaml up --wait
name: sinew

x-node: &node
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  environment:
    SINEW_DATA_DIR: /var/lib/sinew/data
    SINEW_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    SINEW_LISTEN_PEER_URLS: http://0.0.0.0:2380
    SINEW_INITIAL_CLUSTER: node1=http://node1:2380,node2=http://node2:2380,node3=http://node3:2380
    SINEW_INITIAL_CLUSTER_STATE: auto
    SINEW_JOIN_TOKEN: sinew-compose
    SINEW_REPLICATION_FACTOR: "3"
    # Set these in deploy/.env, for example to 1h and 8GiB. Without them, all history is kept, and writes are refused
    # once it fills 2 GiB.
    SINEW_AUTO_COMPACTION_RETENTION: ${SINEW_COMPOSE_RETENTION:-}
    SINEW_QUOTA_BACKEND_BYTES: ${SINEW_COMPOSE_QUOTA:-}
  # With authentication, this needs SINEW_USER in the environment.
  healthcheck:
    test: [CMD, sinew, endpoint, health, --endpoints=127.0.0.1:2379]
    interval: 5s
    start_period: 1m
  restart: unless-stopped
  stop_grace_period: 1m
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]

services:
  node1:
    <<: *node
    command: [serve, --name=node1, "--advertise-client-urls=http://node1:2379"]
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["node1:/var/lib/sinew"]
  node2:
    <<: *node
    command: [serve, --name=node2, "--advertise-client-urls=http://node2:2379"]
    ports: ["127.0.0.1:2389:2379"]
    volumes: ["node2:/var/lib/sinew"]
  node3:
    <<: *node
    command: [serve, --name=node3, "--advertise-client-urls=http://node3:2379"]
    ports: ["127.0.0.1:2399:2379"]
    volumes: ["node3:/var/lib/sinew"]

volumes:
  node1:
  node2:
  node3:
