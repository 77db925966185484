# See docs/operations/kubernetes.md. values.schema.json rejects unknown keys.

image:
  # A published chart names the image of its release. With the chart from the source tree, build an
  # image with scripts/release/image or deploy/Dockerfile and push it to your registry.
  repository: atoll
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The following values generate regions.toml, which must be identical across all releases of an
# Atoll cluster. `cluster` and `partitions` cannot be changed once the cluster contains data.
# After installation, `regions` only supplies addresses: change the membership with `atoll region`.
cluster: atoll
partitions: 64
regions:
  # Also names the region's StatefulSet and Service. Nodes and pods append a number: us-east-1.
  - id: us-east
    # Use 1, or at least 3. With 2 nodes, a node failure loses no data but blocks writes.
    nodes: 3
    # Voting replicas per partition: 1, 3, 5 or 7. Default: 3, or the node count if lower.
    # replicationFactor: 3
    # "auto", "off", or data and parity shards such as 6+3. See docs/operations/storage.md.
    # erasureCoding: auto
    # The zone in which each node runs, in order. The chart does not assign pods to these zones.
    # zones: [us-east-1a, us-east-1b, us-east-1c]
    # The [region.cold] table. Mount its files with extraVolumes. See docs/operations/tiers.md.
    # cold: {target: "s3://example-cold/atoll", key_file: /run/secrets/destinations/cold.key}
    # Initial role. Change it later with `atoll region promote` and `demote`. `primary` and
    # `takeoverAfterMs` are optional, and apply only to a secondary.
    # role: secondary
    # primary: eu-west
    # takeoverAfterMs: 10000
    # Makes the region a spoke, which connects only to these regions, in order of preference.
    # hubs: [eu-west, ap-south]
    # Set to false if another release deploys this region.
    # here: true
    # Host name that peers use to reach a node. {node} expands to the node ID. Defaults to the
    # in-cluster DNS name. Required for every region if any region has `here: false`.
    # host: "{node}.atoll.example.org"
    # Secret that contains ca.pem, auth.key, and each node's NODE.pem and NODE.key.
    # Default: <id>-certificates.
    # certificates: us-east-certificates
    # Node selector for the region's pods, such as topology.kubernetes.io/region: us-east-1.
    # nodeSelector: {}
  - id: eu-west
    nodes: 3
  - id: ap-south
    nodes: 3

# HTTPS for clients. Use it in all regions or in none.
https:
  # Name of a kubernetes.io/tls Secret, for example from cert-manager. The certificate must cover
  # all Services and nodes: for region us-east in namespace store, these are us-east, us-east.store
  # and *.us-east-nodes.store.svc. Nodes load a renewed certificate within minutes, without a
  # restart. An empty name selects plain HTTP, for example inside a service mesh.
  secret: atoll-https
  # Key of the CA certificate in the Secret. Leave empty for a publicly trusted CA.
  authority: ca.crt

# Addresses and networks of the load balancers or ingress controllers that report client addresses
# with the PROXY protocol or X-Forwarded-For. Any pod in these ranges can claim any address.
trustedProxies: []

# Additional TOML to append to regions.toml: [replication], [clock], [storage], [http], [health],
# [auth], [audit], [objects], [public_url], [website_domains], [dns], [[backup]] or [[sink]].
options: ""
# Accepts a [[backup]] without `key_file` in `options`.
allowUnencryptedBackups: false

# Additional volumes and mounts for every node, such as a Secret with the keys and credentials of
# backups and sinks, or a ReadWriteMany claim for a backup directory.
extraVolumes: []
#  - {name: destinations, secret: {secretName: atoll-destinations, defaultMode: 0440}}
extraVolumeMounts: []
#  - {name: destinations, mountPath: /run/secrets/destinations, readOnly: true}

storage:
  # Volume size per node. Allow for the data, up to log_retention_bytes (8 GiB) of log for
  # unreachable regions, and a 256 MiB reserve. To resize volumes, see
  # docs/operations/kubernetes.md.
  size: 32Gi
  # Empty selects the default StorageClass. Every write waits for an fsync, so use fast storage.
  className: ""
  # Additional volumes per node for object data, which is otherwise stored on the volume above.
  # `tier` is hot or warm. `drain: true` moves a volume's data to the other volumes.
  disks: []
  #  - {name: large, size: 8Ti, className: hdd, tier: warm}

# The memory request equals the limit, so that other pods cannot take a node's memory. The [storage]
# options control how much memory RocksDB uses.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 1Gi}

# Places a region's nodes on separate machines and spreads them evenly across zones. If that is
# impossible, `required` leaves the pod pending and `preferred` schedules it anyway. A region loses
# its quorum if a machine that runs two of its three nodes fails.
spread:
  machines: required
  zones: preferred

# Maximum time that cluster DNS caches a pod's old address (30 s by default in CoreDNS). In a
# multi-node region, a new pod waits this long before it becomes ready. If the value is too low, the
# region briefly loses its quorum during rolling updates.
dnsTtlSeconds: 30

# Pauses rolling updates while another pod of the same region is not ready. The guard is a
# ValidatingAdmissionPolicy, so installing it requires cluster-wide permissions. Without the guard,
# an update can stop a second node and cost the region its quorum.
updateGuard:
  enabled: true

# Per-node Services that expose only the QUIC port (UDP) to regions in other Kubernetes clusters.
nodeServices:
  enabled: false
  type: LoadBalancer
  # {node} expands to the node ID.
  annotations: {}
  #   external-dns.alpha.kubernetes.io/hostname: "{node}.atoll.example.org"

# Client Service for each region, named after the region. HTTP uses port 8101 and S3 uses 9101.
service:
  type: ClusterIP
  # For NodePort and LoadBalancer: Local preserves the source address, and Cluster replaces it.
  externalTrafficPolicy: Cluster
  annotations: {}

# Name servers for the [dns] table in `options`. See docs/operations/dns.md.
dns:
  enabled: false
  replicas: 2
  # Annotations of the LoadBalancer Service for port 53, which needs a static address.
  annotations: {}

# Restricts the HTTP and S3 ports to this release's pods and to the peers below. The metrics and
# health endpoints are unauthenticated.
networkPolicy:
  enabled: true
  # Default: all pods in the release's namespace.
  clients:
    - podSelector: {}
  #  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}}
  #  - ipBlock: {cidr: 203.0.113.0/24}
  # Peers that can reach the HTTP port if serviceMonitor is enabled. Any pod can have these labels,
  # so select the namespace of your Prometheus in a shared Kubernetes cluster. These peers can also
  # reach the status port of the name servers.
  scrapers:
    - namespaceSelector: {}
      podSelector:
        matchExpressions:
          - {key: app.kubernetes.io/name, operator: In, values: [prometheus, prometheus-agent]}

# serviceMonitor and prometheusRule require the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}

# Log filter (RUST_LOG). Logs are written as JSON, one event per line.
log: warn,atoll=info
extraArgs: []
podAnnotations: {}
tolerations: []
priorityClassName: ""
