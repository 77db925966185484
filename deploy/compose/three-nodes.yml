# Three nodes in each region (docs/operations/nodes.md):
#
#   docker-compose -f docker-compose.yml -f deploy/compose/three-nodes.yml up -d
#
# Nodes within a region connect through NODE.inside aliases on the region's network, so they stay
# connected when the region is partitioned from the other regions.
#
# Start with empty volumes to bootstrap three-node regions. To expand a single-node region that
# already has data, use `atoll node add`.
services:
  us-east-1:
    command: serve --config /etc/atoll/three-nodes.toml --region us-east --node us-east-1 --data /var/lib/atoll --certs /run/secrets
    networks: {us-east: {aliases: [us-east-1.inside]}}
  us-east-2:
    extends: {file: deploy/compose/node.yml, service: node}
    command: serve --config /etc/atoll/three-nodes.toml --region us-east --node us-east-2 --data /var/lib/atoll --certs /run/secrets
    networks: {us-east: {aliases: [us-east-2.inside]}, world: {}}
    secrets: [ca.pem, auth.key, backup.key, us-east-2.pem, us-east-2.key, https.pem, https.key]
    volumes: ["us-east-2:/var/lib/atoll", "backups:/var/backups/atoll"]
  us-east-3:
    extends: {file: deploy/compose/node.yml, service: node}
    command: serve --config /etc/atoll/three-nodes.toml --region us-east --node us-east-3 --data /var/lib/atoll --certs /run/secrets
    networks: {us-east: {aliases: [us-east-3.inside]}, world: {}}
    secrets: [ca.pem, auth.key, backup.key, us-east-3.pem, us-east-3.key, https.pem, https.key]
    volumes: ["us-east-3:/var/lib/atoll", "backups:/var/backups/atoll"]
  balancer-us-east:
    environment: {NODES: "3"}

  eu-west-1:
    command: serve --config /etc/atoll/three-nodes.toml --region eu-west --node eu-west-1 --data /var/lib/atoll --certs /run/secrets
    networks: {eu-west: {aliases: [eu-west-1.inside]}}
  eu-west-2:
    extends: {file: deploy/compose/node.yml, service: node}
    command: serve --config /etc/atoll/three-nodes.toml --region eu-west --node eu-west-2 --data /var/lib/atoll --certs /run/secrets
    networks: {eu-west: {aliases: [eu-west-2.inside]}, world: {}}
    secrets: [ca.pem, auth.key, backup.key, eu-west-2.pem, eu-west-2.key, https.pem, https.key]
    volumes: ["eu-west-2:/var/lib/atoll", "backups:/var/backups/atoll:ro"]
  eu-west-3:
    extends: {file: deploy/compose/node.yml, service: node}
    command: serve --config /etc/atoll/three-nodes.toml --region eu-west --node eu-west-3 --data /var/lib/atoll --certs /run/secrets
    networks: {eu-west: {aliases: [eu-west-3.inside]}, world: {}}
    secrets: [ca.pem, auth.key, backup.key, eu-west-3.pem, eu-west-3.key, https.pem, https.key]
    volumes: ["eu-west-3:/var/lib/atoll", "backups:/var/backups/atoll:ro"]
  balancer-eu-west:
    environment: {NODES: "3"}

  ap-south-1:
    command: serve --config /etc/atoll/three-nodes.toml --region ap-south --node ap-south-1 --data /var/lib/atoll --certs /run/secrets
    networks: {ap-south: {aliases: [ap-south-1.inside]}}
  ap-south-2:
    extends: {file: deploy/compose/node.yml, service: node}
    command: serve --config /etc/atoll/three-nodes.toml --region ap-south --node ap-south-2 --data /var/lib/atoll --certs /run/secrets
    networks: {ap-south: {aliases: [ap-south-2.inside]}, world: {}}
    secrets: [ca.pem, auth.key, backup.key, ap-south-2.pem, ap-south-2.key, https.pem, https.key]
    volumes: ["ap-south-2:/var/lib/atoll", "backups:/var/backups/atoll:ro"]
  ap-south-3:
    extends: {file: deploy/compose/node.yml, service: node}
    command: serve --config /etc/atoll/three-nodes.toml --region ap-south --node ap-south-3 --data /var/lib/atoll --certs /run/secrets
    networks: {ap-south: {aliases: [ap-south-3.inside]}, world: {}}
    secrets: [ca.pem, auth.key, backup.key, ap-south-3.pem, ap-south-3.key, https.pem, https.key]
    volumes: ["ap-south-3:/var/lib/atoll", "backups:/var/backups/atoll:ro"]
  balancer-ap-south:
    environment: {NODES: "3"}

  dns:
    command: dns serve --config /etc/atoll/three-nodes.toml --status-listen 0.0.0.0:8053

  prometheus:
    volumes: ["./deploy/prometheus/nodes/three-nodes.yml:/etc/atoll-nodes.yml:ro"]

volumes:
  us-east-2: {}
  us-east-3: {}
  eu-west-2: {}
  eu-west-3: {}
  ap-south-2: {}
  ap-south-3: {}

secrets:
  us-east-2.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/us-east-2.pem"}
  us-east-2.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/us-east-2.key"}
  us-east-3.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/us-east-3.pem"}
  us-east-3.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/us-east-3.key"}
  eu-west-2.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/eu-west-2.pem"}
  eu-west-2.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/eu-west-2.key"}
  eu-west-3.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/eu-west-3.pem"}
  eu-west-3.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/eu-west-3.key"}
  ap-south-2.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/ap-south-2.pem"}
  ap-south-2.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/ap-south-2.key"}
  ap-south-3.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/ap-south-3.pem"}
  ap-south-3.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/ap-south-3.key"}
