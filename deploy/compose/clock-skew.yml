# Offsets the clock of ap-south by ATOLL_CLOCK_OFFSET_MS milliseconds, for the clock skew drill.
services:
  ap-south-1:
    command: serve --config /etc/atoll/one-node.toml --region ap-south --node ap-south-1 --data /var/lib/atoll --certs /run/secrets --clock-offset-ms ${ATOLL_CLOCK_OFFSET_MS:-0}
