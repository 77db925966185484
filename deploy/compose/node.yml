# What all nodes have in common; docker-compose.yml and three-nodes.yml extend it. Nothing runs by this file alone.
services:
  node:
    image: ${ATOLL_IMAGE:-atoll:local}
    # Used only where that image is missing, and needs a registry then; scripts/image makes it without one.
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    restart: unless-stopped
    # Balancers get 2 s to notice, requests under way 6 s ([http] drain_ms, shutdown_grace_ms), then the store is closed.
    stop_grace_period: 20s
    user: "10001:10001"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: ${ATOLL_MEMORY:-1g}
    cpus: ${ATOLL_CPUS:-1.0}
    pids_limit: 512
    environment:
      # For commands in the container, as in the health check.
      ATOLL_ENDPOINT: https://127.0.0.1:8101
      ATOLL_CA: /run/secrets/ca.pem
      # Whoever may run a command here is an admin: `docker-compose exec us-east-1 atoll status` needs no login.
      ATOLL_AUTH_KEY: /run/secrets/auth.key
    # A name that does not exist, as that of a node that is away, is asked for outside, where nothing answers in an internal
    # network: so nobody waits long for it.
    dns_opt: ["timeout:1", "attempts:1"]
    volumes:
      # The folder and not the file: an editor replaces a file, and a mount would go on showing the old one.
      - ${ATOLL_REGIONS:-../regions}:/etc/atoll:ro
    healthcheck:
      # Whether the process answers. Whether it may get traffic the balancers ask.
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
    # Finishes the requests under way, which `hard-stop-after` bounds.
    stop_signal: SIGUSR1
    stop_grace_period: 15s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 128m
    cpus: ${ATOLL_CPUS:-1.0}
    pids_limit: 64
    volumes:
      - ../haproxy:/usr/local/etc/haproxy:ro
    logging:
      driver: json-file
      options: {max-size: "10m", max-file: "3"}
