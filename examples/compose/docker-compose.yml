# An application with Atoll as its S3 store, on MinIO's ports. See docs/operations/containers.md.
services:
  s3:
    image: ${ATOLL_IMAGE:-atoll:local}
    environment:
      ATOLL_ACCESS_KEY: ${S3_ACCESS_KEY:-minioadmin}
      ATOLL_SECRET_KEY: ${S3_SECRET_KEY:-minioadmin}
      ATOLL_BUCKETS: uploads,assets:public
      ATOLL_S3: 9000
      ATOLL_HTTP: 9001
    ports:
      - 127.0.0.1:${S3_PORT:-9000}:9000
      - 127.0.0.1:${CONSOLE_PORT:-9001}:9001
    volumes:
      - atoll:/data
    healthcheck:
      test: [CMD, atoll, health]
      interval: 2s
      start_period: 60s

  # Replace this service with your application. It uploads one file and exits.
  app:
    image: ${ATOLL_IMAGE:-atoll:local}
    command: object put /etc/hostname uploads/hostname
    environment:
      ATOLL_S3_ENDPOINT: http://s3:9000
      ATOLL_KEY: ${S3_ACCESS_KEY:-minioadmin}.${S3_SECRET_KEY:-minioadmin}
    depends_on:
      s3:
        condition: service_healthy

volumes:
  atoll:
