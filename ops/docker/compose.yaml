# Three nodes: docker compose -f ops/docker/compose.yaml up
# Redis clients: 7379, 7389 and 7399. Dashboards: http://localhost:7380, 7390 and 7400.
# The user is `default`, and the password `only-for-trying-out` unless TOMBOLO_PASSWORD is set.
# Each node keeps its data in a volume, until `docker compose down --volumes`.
name: tombolo

x-node: &node
  image: tombolo
  build:
    context: ../..
    dockerfile: ops/docker/Dockerfile
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck:
    test: ["CMD", "/tombolo", "status", "--check", "synced"]
    interval: 5s

x-settings: &settings
  TOMBOLO_JOIN: node-1:7381,node-2:7381,node-3:7381
  TOMBOLO_EXPECT: "3"
  TOMBOLO_LISTEN: 0.0.0.0:7381
  # If all nodes are killed, the writes since the last snapshot are lost. Raise this interval if
  # you store more than a few megabytes.
  TOMBOLO_SNAPSHOT_EVERY: 1s
  # Only this machine can reach the ports below. Before you open them to other machines, replace
  # this line with TLS, and change the secret and the password.
  TOMBOLO_PRIVATE_NETWORK: "true"
  TOMBOLO_SECRET: ${TOMBOLO_SECRET:-only for trying out}
  TOMBOLO_PASSWORD: ${TOMBOLO_PASSWORD:-only-for-trying-out}

services:
  node-1:
    <<: *node
    environment:
      <<: *settings
      TOMBOLO_NAME: node-1
      TOMBOLO_ADVERTISE: node-1:7381
    volumes: ["node-1:/data"]
    ports: ["127.0.0.1:7379:7379", "127.0.0.1:7380:7380"]
  node-2:
    <<: *node
    environment:
      <<: *settings
      TOMBOLO_NAME: node-2
      TOMBOLO_ADVERTISE: node-2:7381
    volumes: ["node-2:/data"]
    ports: ["127.0.0.1:7389:7379", "127.0.0.1:7390:7380"]
  node-3:
    <<: *node
    environment:
      <<: *settings
      TOMBOLO_NAME: node-3
      TOMBOLO_ADVERTISE: node-3:7381
    volumes: ["node-3:/data"]
    ports: ["127.0.0.1:7399:7379", "127.0.0.1:7400:7380"]

volumes:
  node-1:
  node-2:
  node-3:
