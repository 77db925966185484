# Defines a region that can be added to the running cluster of docker-compose.yml. See
# docs/operations/containers.md.
#
#   scripts/release/secrets --regions deploy/regions/fourth-region.toml
#   docker-compose -f docker-compose.yml -f deploy/compose/fourth-region.yml up -d sa-east-1
#   docker-compose exec -T us-east-1 atoll region add sa-east --from /etc/atoll/fourth-region.toml
services:
  sa-east-1:
    extends: {file: deploy/compose/node.yml, service: node}
    command: serve --config /etc/atoll/fourth-region.toml --region sa-east --node sa-east-1 --data /var/lib/atoll --certs /run/secrets
    networks: [world]
    secrets: [ca.pem, auth.key, backup.key, sa-east-1.pem, sa-east-1.key, https.pem, https.key]
    volumes: ["sa-east-1:/var/lib/atoll", "backups:/var/backups/atoll:ro"]

volumes:
  sa-east-1: {}

secrets:
  sa-east-1.pem: {file: "${ATOLL_SECRETS:-./deploy/secrets}/sa-east-1.pem"}
  sa-east-1.key: {file: "${ATOLL_SECRETS:-./deploy/secrets}/sa-east-1.key"}
