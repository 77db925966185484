# Keeps the behavior of release 1.0.0.
https: {secret: ""}
networkPolicy: {enabled: false}
allowUnencryptedBackups: true
service: {type: LoadBalancer}
options: |
  [[backup]]
  name = "main"
  region = "us-east"
  target = "s3://example-backups/atoll"
