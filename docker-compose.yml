# Runs three regions as separate failure domains on one machine. See docs/operations/containers.md.
#
#   scripts/release/image && scripts/release/secrets && docker-compose up -d      (or: docker compose up -d)
#
# clients ── balancer ──┬── balancer-us-east ── us-east-1
#                       ├── balancer-eu-west ── eu-west-1
#                       └── balancer-ap-south ─ ap-south-1
#
# The `edge` network connects the load balancers and has the published ports. Each region has a
# network for its nodes and load balancer. The `world` network carries QUIC traffic between regions.
#
# Ports are published on 127.0.0.1 only. Clients need HTTPS and an access key (docs/guides/security.md).
# Use environment variables or a .env file to override images, resource limits and ports (0 selects
# a free port). To run several clusters at once, see "Changing the subnet" in containers.md.
services:
  us-east-1:
    extends: {file: deploy/compose/node.yml, service: node}
    command: serve --config /etc/atoll/one-node.toml --region us-east --node us-east-1 --data /var/lib/atoll --certs /run/secrets
    networks: [us-east, world]
    secrets: [ca.pem, auth.key, backup.key, us-east-1.pem, us-east-1.key, https.pem, https.key]
    volumes: ["us-east-1:/var/lib/atoll", "backups:/var/backups/atoll"]

  eu-west-1:
    extends: {file: deploy/compose/node.yml, service: node}
    command: serve --config /etc/atoll/one-node.toml --region eu-west --node eu-west-1 --data /var/lib/atoll --certs /run/secrets
    networks: [eu-west, world]
    secrets: [ca.pem, auth.key, backup.key, eu-west-1.pem, eu-west-1.key, https.pem, https.key]
    volumes: ["eu-west-1:/var/lib/atoll", "backups:/var/backups/atoll:ro"]

  ap-south-1:
    extends: {file: deploy/compose/node.yml, service: node}
    command: serve --config /etc/atoll/one-node.toml --region ap-south --node ap-south-1 --data /var/lib/atoll --certs /run/secrets
    networks: [ap-south, world]
    secrets: [ca.pem, auth.key, backup.key, ap-south-1.pem, ap-south-1.key, https.pem, https.key]
    volumes: ["ap-south-1:/var/lib/atoll", "backups:/var/backups/atoll:ro"]

  # Regional load balancers, for clients that need a specific region. S3 uses a separate port.
  # Port 8201 accepts only the global load balancer, and trusts its PROXY protocol headers.
  balancer-us-east:
    extends: {file: deploy/compose/node.yml, service: balancer}
    environment: {REGION: us-east, NODES: "1"}
    networks: {us-east: {ipv4_address: "${ATOLL_SUBNET:-172.16.240}.2"}, edge: {}}
    secrets: [ca.pem, https.pem, {source: https.key, target: https.pem.key}]
    ports: ["127.0.0.1:${ATOLL_US_EAST_PORT:-8101}:8101", "127.0.0.1:${ATOLL_US_EAST_S3_PORT:-9101}:9101"]

  balancer-eu-west:
    extends: {file: deploy/compose/node.yml, service: balancer}
    environment: {REGION: eu-west, NODES: "1"}
    networks: {eu-west: {ipv4_address: "${ATOLL_SUBNET:-172.16.240}.34"}, edge: {}}
    secrets: [ca.pem, https.pem, {source: https.key, target: https.pem.key}]
    ports: ["127.0.0.1:${ATOLL_EU_WEST_PORT:-8102}:8101", "127.0.0.1:${ATOLL_EU_WEST_S3_PORT:-9102}:9101"]

  balancer-ap-south:
    extends: {file: deploy/compose/node.yml, service: balancer}
    environment: {REGION: ap-south, NODES: "1"}
    networks: {ap-south: {ipv4_address: "${ATOLL_SUBNET:-172.16.240}.66"}, edge: {}}
    secrets: [ca.pem, https.pem, {source: https.key, target: https.pem.key}]
    ports: ["127.0.0.1:${ATOLL_AP_SOUTH_PORT:-8103}:8101", "127.0.0.1:${ATOLL_AP_SOUTH_S3_PORT:-9103}:9101"]

  # Global load balancer. Routes each client to its region, with failover to the next nearest.
  balancer:
    extends: {file: deploy/compose/node.yml, service: balancer}
    command: [haproxy, -W, -db, -f, /usr/local/etc/haproxy/global.cfg]
    networks: {edge: {ipv4_address: "${ATOLL_SUBNET:-172.16.240}.130"}}
    secrets: [ca.pem, https.pem, {source: https.key, target: https.pem.key}]
    ports:
      - "127.0.0.1:${ATOLL_PORT:-8100}:8100"
      - "127.0.0.1:${ATOLL_CLIENTS_US_EAST_PORT:-8111}:8111"
      - "127.0.0.1:${ATOLL_CLIENTS_EU_WEST_PORT:-8112}:8112"
      - "127.0.0.1:${ATOLL_CLIENTS_AP_SOUTH_PORT:-8113}:8113"
      - "127.0.0.1:${ATOLL_STATS_PORT:-8404}:8404"

  # Name server for atoll.internal. Returns the load balancer of the nearest healthy region. Nodes
  # read its status over the `world` network.
  dns:
    extends: {file: deploy/compose/node.yml, service: node}
    command: dns serve --config /etc/atoll/one-node.toml --status-listen 0.0.0.0:8053
    mem_limit: 256m
    environment: {ATOLL_ENDPOINT: "http://127.0.0.1:8053"}
    networks: [edge, world]
    secrets: [ca.pem]
    ports: ["127.0.0.1:${ATOLL_DNS_PORT:-5300}:53/udp", "127.0.0.1:${ATOLL_DNS_PORT:-5300}:53/tcp"]

  prometheus:
    image: ${ATOLL_PROMETHEUS_IMAGE:-atoll-prometheus:local}
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 512m
    cpus: ${ATOLL_CPUS:-1.0}
    pids_limit: 128
    networks: [edge, us-east, eu-west, ap-south]
    secrets: [ca.pem]
    ports: ["127.0.0.1:${ATOLL_PROMETHEUS_PORT:-9090}:9090"]
    volumes:
      - ./deploy/prometheus:/etc/prometheus:ro
      - ./deploy/prometheus/nodes/one-node.yml:/etc/atoll-nodes.yml:ro
      - prometheus:/prometheus
    healthcheck:
      # Runs a trivial query, because the image has no dedicated health check tool.
      test: ["CMD", "promtool", "query", "instant", "http://127.0.0.1:9090", "vector(1)"]
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 30s
    logging:
      driver: json-file
      options: {max-size: "10m", max-file: "3"}

# Load balancers are trusted by address. Their addresses are outside `ip_range`, so Docker never
# assigns them to another container.
networks:
  # Internal networks have no outbound access, so nodes can reach only the cluster.
  us-east:
    internal: true
    ipam: {config: [{subnet: "${ATOLL_SUBNET:-172.16.240}.0/27", ip_range: "${ATOLL_SUBNET:-172.16.240}.16/28"}]}
  eu-west:
    internal: true
    ipam: {config: [{subnet: "${ATOLL_SUBNET:-172.16.240}.32/27", ip_range: "${ATOLL_SUBNET:-172.16.240}.48/28"}]}
  ap-south:
    internal: true
    ipam: {config: [{subnet: "${ATOLL_SUBNET:-172.16.240}.64/27", ip_range: "${ATOLL_SUBNET:-172.16.240}.80/28"}]}
  world: {internal: true}
  edge:
    ipam: {config: [{subnet: "${ATOLL_SUBNET:-172.16.240}.128/25", ip_range: "${ATOLL_SUBNET:-172.16.240}.192/26"}]}

volumes:
  us-east-1: {}
  eu-west-1: {}
  ap-south-1: {}
  # Written by us-east. The other regions mount it read-only, to list, verify and restore.
  backups: {}
  prometheus: {}

# Created by scripts/release/secrets. Each node mounts only its own node key, and the CA key is
# never mounted. All nodes and load balancers share one HTTPS certificate, because any of them may
# serve a request. HAProxy expects the key next to the certificate.
secrets:
  ca.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/ca.pem"}
  auth.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/auth.key"}
  backup.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/backup.key"}
  https.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/https.pem"}
  https.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/https.key"}
  us-east-1.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/us-east-1.pem"}
  us-east-1.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/us-east-1.key"}
  eu-west-1.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/eu-west-1.pem"}
  eu-west-1.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/eu-west-1.key"}
  ap-south-1.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/ap-south-1.pem"}
  ap-south-1.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/ap-south-1.key"}
