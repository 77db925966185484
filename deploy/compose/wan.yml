# Routes cross-region traffic through the `atoll wan` relay for failure drills, using the latencies
# in deploy/regions/one-node.toml:
#
#   docker-compose -f docker-compose.yml -f deploy/compose/wan.yml up -d
#   docker-compose -f docker-compose.yml -f deploy/compose/wan.yml exec wan atoll wan show
#
# Relay ports are assigned in region order: 7201 is us-east to eu-west, 7202 is us-east to ap-south,
# and so on.
services:
  wan:
    extends: {file: deploy/compose/node.yml, service: node}
    # The control API is unauthenticated, so it listens on loopback. Use `exec wan atoll wan …`.
    command: wan --config /etc/atoll/one-node.toml --listen 0.0.0.0 --first-port 7201 --control 127.0.0.1:7200
    networks: [world]
    healthcheck:
      test: ["CMD", "atoll", "wan", "show"]
  us-east-1:
    command: serve --config /etc/atoll/one-node.toml --region us-east --node us-east-1 --data /var/lib/atoll --certs /run/secrets --peer eu-west=wan:7201 --peer ap-south=wan:7202
  eu-west-1:
    command: serve --config /etc/atoll/one-node.toml --region eu-west --node eu-west-1 --data /var/lib/atoll --certs /run/secrets --peer us-east=wan:7203 --peer ap-south=wan:7204
  ap-south-1:
    command: serve --config /etc/atoll/one-node.toml --region ap-south --node ap-south-1 --data /var/lib/atoll --certs /run/secrets --peer us-east=wan:7205 --peer eu-west=wan:7206
