# Three encrypted servers on one host. It needs Compose 2 or newer.
#
#   docker build -f examples/deploy/Dockerfile -t txraft .
#   docker compose -f examples/deploy/compose.yaml up -d
#   docker compose -f examples/deploy/compose.yaml exec n1 raftctl health
#   docker compose -f examples/deploy/compose.yaml cp setup:/setup/certs/operator .   # a certificate for you
name: txraft

x-common: &common
  image: txraft
  pull_policy: never
  environment:
    # What the cluster replicates: kv, coordinator, or a class in your image, such as "bank:Bank".
    # Choose it before the first start. To begin anew, `down --volumes` deletes all data.
    TXRAFT_STATE_MACHINE: kv
    TXRAFT_CONFIG: /etc/txraft/raft.conf

x-server: &server
  <<: *common
  restart: unless-stopped
  # The time for a clean stop. Raise it for a large state.
  stop_grace_period: 90s
  depends_on:
    setup:
      condition: service_completed_successfully

services:
  # Writes each server's raft.conf and certificate, once. Only this service sees the key of the authority.
  setup:
    <<: *common
    user: root
    command:
      - sh
      - -c
      - >-
        (test -e /setup/n3/raft.conf || raftctl init --machine "$$TXRAFT_STATE_MACHINE" --dir /setup n1 n2 n3)
        && chown -R --reference=/data /setup
    volumes: ["certs:/setup/certs", "n1-config:/setup/n1", "n2-config:/setup/n2", "n3-config:/setup/n3"]
  # Clients of the key-value store use the first port, and those of any other state machine the second.
  n1:
    <<: *server
    ports: ["127.0.0.1:8877:8877", "127.0.0.1:29921:29921"]
    volumes: ["n1-config:/etc/txraft:ro", "n1-data:/data"]
  n2:
    <<: *server
    ports: ["127.0.0.1:8878:8877", "127.0.0.1:29920:29921"]
    volumes: ["n2-config:/etc/txraft:ro", "n2-data:/data"]
  n3:
    <<: *server
    ports: ["127.0.0.1:8879:8877", "127.0.0.1:29919:29921"]
    volumes: ["n3-config:/etc/txraft:ro", "n3-data:/data"]

volumes:
  certs:
  n1-config:
  n2-config:
  n3-config:
  n1-data:
  n2-data:
  n3-data:
