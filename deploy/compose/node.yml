# Base services that docker-compose.yml and three-nodes.yml extend. Do not run this file directly.
services:
  node:
    image: ${ATOLL_IMAGE:-atoll:local}
    # Used only if the image is missing. Unlike scripts/release/image, this build needs a registry.
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    restart: unless-stopped
    # Allows 2 s for draining and 6 s for in-flight requests ([http] drain_ms and
    # shutdown_grace_ms), plus time to close the store.
    stop_grace_period: 20s
    user: "10001:10001"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: ${ATOLL_MEMORY:-1g}
    cpus: ${ATOLL_CPUS:-1.0}
    pids_limit: 512
    environment:
      # Used by CLI commands in the container, including the health check.
      ATOLL_ENDPOINT: https://127.0.0.1:8101
      ATOLL_CA: /run/secrets/ca.pem
      # Grants admin access to anyone who can run commands in the container, so `docker-compose exec
      # us-east-1 atoll status` needs no login.
      ATOLL_AUTH_KEY: /run/secrets/auth.key
      # Rejects a configuration with plain HTTP or an unencrypted backup.
      ATOLL_REQUIRE_ENCRYPTION: ${ATOLL_REQUIRE_ENCRYPTION:-true}
    # Docker forwards lookups of unknown names, such as a stopped node, to external DNS servers. An
    # internal network cannot reach those servers, so keep the timeout short.
    dns_opt: ["timeout:1", "attempts:1"]
    volumes:
      # Mount the directory, because a file mount keeps the old content when an editor replaces the
      # file.
      - ${ATOLL_REGIONS:-../regions}:/etc/atoll:ro
    healthcheck:
      # Checks liveness only. The load balancers check readiness.
      test: ["CMD", "atoll", "health", "live"]
      interval: 5s
      timeout: 3s
      retries: 3
      start_period: 30s
    logging:
      driver: json-file
      options: {max-size: "10m", max-file: "3"}

  balancer:
    image: ${ATOLL_HAPROXY_IMAGE:-atoll-haproxy:local}
    command: [haproxy, -W, -db, -f, /usr/local/etc/haproxy/region.cfg]
    restart: unless-stopped
    # Graceful stop: finishes in-flight requests, up to the `hard-stop-after` limit.
    stop_signal: SIGUSR1
    stop_grace_period: 15s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 128m
    cpus: ${ATOLL_CPUS:-1.0}
    pids_limit: 64
    environment:
      GLOBAL_BALANCER: ${ATOLL_SUBNET:-172.16.240}.130
    volumes:
      - ../haproxy:/usr/local/etc/haproxy:ro
    logging:
      driver: json-file
      options: {max-size: "10m", max-file: "3"}
