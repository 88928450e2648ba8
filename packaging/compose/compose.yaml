# Three nodes on one machine, for trying a cluster. See docs/operate/install.md#compose.
name: flexlog

x-container: &container
  # Built by `docker build --tag flexlog`, and never pulled.
  image: flexlog
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  secrets: [secret]

x-node: &node
  <<: *container
  command: [serve]
  restart: unless-stopped
  # Longer than the 20 seconds that a node may take to hand over its work.
  stop_grace_period: 30s
  # The limit on connections follows this one.
  ulimits: {nofile: 65536}

# For `init`, and for commands by `docker compose exec`.
x-admin-variables: &admin-variables
  FLEXLOG_CLUSTER: node1:7480,node2:7480,node3:7480
  FLEXLOG_TOKEN_FILE: /run/secrets/secret

x-node-variables: &node-variables
  <<: *admin-variables
  FLEXLOG_DIR: /data/node
  FLEXLOG_LISTEN: 0.0.0.0:7480
  FLEXLOG_HTTP: 0.0.0.0:8480
  FLEXLOG_PEERS: node1:7480,node2:7480,node3:7480
  FLEXLOG_ACCESS: rights
  FLEXLOG_SECRET_FILE: /run/secrets/secret
  FLEXLOG_AREA_LIMIT: 1GiB
  # The nodes share the machine.
  FLEXLOG_CORES: "1"

services:
  node1:
    <<: *node
    environment: {<<: *node-variables, FLEXLOG_NAME: node1, FLEXLOG_ADVERTISE: "node1:7480"}
    volumes: ["node1:/data"]
    ports: ["127.0.0.1:8481:8480"]
  node2:
    <<: *node
    environment: {<<: *node-variables, FLEXLOG_NAME: node2, FLEXLOG_ADVERTISE: "node2:7480"}
    volumes: ["node2:/data"]
    ports: ["127.0.0.1:8482:8480"]
  node3:
    <<: *node
    environment: {<<: *node-variables, FLEXLOG_NAME: node3, FLEXLOG_ADVERTISE: "node3:7480"}
    volumes: ["node3:/data"]
    ports: ["127.0.0.1:8483:8480"]
  # Changes nothing if the cluster exists.
  init:
    <<: *container
    command: [cluster, init, --timeout=5m]
    environment: *admin-variables
    depends_on: [node1, node2, node3]
  # Workers of functions, with `--profile workers`. Their state is in the log, and their volumes are only caches.
  worker:
    <<: *container
    profiles: [workers]
    entrypoint: [/usr/bin/flexlog-functions]
    command: [serve, "--cluster=node1:7480,node2:7480,node3:7480", "--listen=0.0.0.0:8080", "--admin=127.0.0.1:8081", --auth]
    environment:
      FLEXLOG_TOKEN_FILE: /run/secrets/secret
      # From the shell, if it is set there.
      FLEXLOG_SIGNING_KEY:
    deploy: {replicas: 2}
    restart: unless-stopped
    # Longer than the 25 seconds of a drain.
    stop_grace_period: 30s
    ulimits: {nofile: 65536}
    ports: ["127.0.0.1::8080"]
    depends_on: {init: {condition: service_completed_successfully}}

volumes:
  node1:
  node2:
  node3:

secrets:
  secret:
    file: private/secret
