# Three nodes and two workers on one machine. See docs/workers/worker-deployment.md.
# The nodes have no TLS or tokens, so no port is published.
name: tenants

x-node: &node
  build: { context: ../.., dockerfile: configs/container/Containerfile }
  restart: unless-stopped
  # The settings are in the environment, because podman-compose ignores `configs`.
  command: [--config, /dev/null]
  healthcheck:
    test: [CMD, shard-coordinator, --config, /dev/null, --ping]
    interval: 10s
    timeout: 6s
    start_period: 30s

x-node-environment: &node-environment
  SHARD_COORDINATOR__NODE__PEERS__N1: n1:7071
  SHARD_COORDINATOR__NODE__PEERS__N2: n2:7071
  SHARD_COORDINATOR__NODE__PEERS__N3: n3:7071
  SHARD_COORDINATOR__NODE__RAFT_BIND: 0.0.0.0:7071
  SHARD_COORDINATOR__API__BIND: 0.0.0.0:7070
  SHARD_COORDINATOR__STORAGE__DIR: /var/lib/shard-coordinator/journal
  SHARD_COORDINATOR__SECURITY__INSECURE: "true"
  SHARD_COORDINATOR__NAMESPACES__TENANTS__KIND: open

x-worker: &worker
  build: { context: ../.., dockerfile: configs/worker/Containerfile }
  restart: unless-stopped
  # So that the nodes stop last.
  depends_on: [n1, n2, n3]
  # As process 1, a worker would ignore SIGTERM until it has joined.
  init: true
  # An exit may save for 145 s, and 10 s are to spare. A quicker one does not wait.
  stop_grace_period: 155s
  # For the lock files with which each worker notices the other's crash.
  volumes: ["locks:/var/tmp"]
  healthcheck:
    # Not as a list, whose quotes podman-compose would break.
    test: python -c "import urllib.request as r; r.urlopen('http://127.0.0.1:8080/readyz')"
    interval: 5s
    timeout: 5s
    start_period: 60s

x-worker-environment: &worker-environment
  SHARDCTL_ENDPOINTS: http://n1:7070,http://n2:7070,http://n3:7070
  TMPDIR: /var/tmp
  WORKER_HOST: compose
  WORKER_VERSION: ${WORKER_VERSION:-1}
  WORKER_HEALTH_ADDRESS: ":8080"

services:
  n1:
    <<: *node
    environment:
      <<: *node-environment
      SHARD_COORDINATOR__NODE__NAME: n1
      SHARD_COORDINATOR__API__ADVERTISED_URL: http://n1:7070
    volumes: ["n1:/var/lib/shard-coordinator"]
  n2:
    <<: *node
    environment:
      <<: *node-environment
      SHARD_COORDINATOR__NODE__NAME: n2
      SHARD_COORDINATOR__API__ADVERTISED_URL: http://n2:7070
    volumes: ["n2:/var/lib/shard-coordinator"]
  n3:
    <<: *node
    environment:
      <<: *node-environment
      SHARD_COORDINATOR__NODE__NAME: n3
      SHARD_COORDINATOR__API__ADVERTISED_URL: http://n3:7070
    volumes: ["n3:/var/lib/shard-coordinator"]
  worker-1:
    <<: *worker
    environment: { <<: *worker-environment, WORKER_NAME: worker-1 }
  worker-2:
    <<: *worker
    environment: { <<: *worker-environment, WORKER_NAME: worker-2 }

volumes: { n1: {}, n2: {}, n3: {}, locks: {} }
