# Enables every optional feature, and includes a region that another release deploys.
image: {repository: registry.example.org/atoll, tag: 1.0.0, pullPolicy: Always}
imagePullSecrets: [{name: registry}]
regions:
  - id: us-east
    nodes: 5
    replicationFactor: 3
    erasureCoding: 3+2
    zones: [a, b, c, a, b]
    cold: {target: "s3://example-cold/atoll", key_file: /run/secrets/destinations/cold.key, drain: false}
    host: "{node}.atoll.example.org"
    certificates: atoll-us-east
    nodeSelector: {topology.kubernetes.io/region: us-east-1}
  - id: eu-west
    nodes: 1
    host: "{node}.atoll.example.org"
    role: secondary
    primary: us-east
    # Tests formatting: Helm prints large numbers in scientific notation by default.
    takeoverAfterMs: 3600000
    hubs: [us-east, "no"]
  # Tests quoting: YAML parses an unquoted `no` as a boolean.
  - {id: "no", nodes: 1, host: "{node}.atoll.example.org", certificates: "1e3"}
  - {id: ap-south, nodes: 3, here: false, host: "{node}.atoll.example.org"}
options: |
  [http]
  max_staleness_ms = 2000

  [[backup]]
  name = "main"
  region = "us-east"
  target = "s3://example-backups/atoll"
  key_file = "/run/secrets/destinations/backup.key"
  s3_credentials_file = "/run/secrets/destinations/s3.secret"

  [[sink]]
  name = "events"
  url = "https://hooks.example.org/atoll"
  secret_file = "/run/secrets/destinations/webhook.secret"

  [dns]
  zone = "atoll.example.org"
  server = [{ name = "ns1.example.org", status = "atoll-dns-status:8053" }]
  region = [{ id = "us-east", endpoints = ["192.0.2.10:8101"] }]
dns: {enabled: true}
extraVolumes:
  - {name: destinations, secret: {secretName: atoll-destinations, defaultMode: 0440}}
extraVolumeMounts:
  - {name: destinations, mountPath: /run/secrets/destinations, readOnly: true}
https: {secret: atoll-https, authority: ""}
trustedProxies: [10.0.1.0/24, "2001:db8::7"]
storage:
  size: 100Gi
  className: "on"
  disks: [{name: fast, size: 1Ti}, {name: "1", size: 8Ti, className: hdd, tier: warm, drain: true}]
spread: {machines: preferred, zones: required}
nodeServices:
  enabled: true
  annotations: {external-dns.alpha.kubernetes.io/hostname: "{node}.atoll.example.org"}
service: {type: LoadBalancer, annotations: {service.beta.kubernetes.io/aws-load-balancer-scheme: internal}}
networkPolicy:
  enabled: true
  clients: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}}}]
serviceMonitor: {enabled: true, labels: {release: prometheus}}
prometheusRule: {enabled: true, labels: {release: prometheus}}
podAnnotations: {example.org/team: storage}
tolerations: [{key: dedicated, operator: Equal, value: atoll, effect: NoSchedule}]
priorityClassName: "2"
