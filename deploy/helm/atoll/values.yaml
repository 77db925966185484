# docs/operations/kubernetes.md has a tour. values.schema.json refuses what is not here.

image:
  # No public registry has the image: push what scripts/image or deploy/Dockerfile makes to yours.
  repository: atoll
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# regions.toml is made of what follows: the same for all releases of one cluster. cluster and partitions are fixed for ever
# once there is data.
cluster: atoll
partitions: 64
regions:
  # The name of the region's StatefulSet and Service, and with a number that of its nodes and their pods: us-east-1.
  - id: us-east
    # 1, or 3 and more: two nodes lose nothing with one of them, but take no writes until it is back.
    nodes: 3
    # Nodes that vote for each partition: 1, 3, 5 or 7. Default: 3, or all if fewer.
    # replicationFactor: 3
    # false: it runs elsewhere, by another release, and needs a host.
    # here: true
    # The name by which others dial a node, where {node} is its name; default: that inside this Kubernetes cluster. Needed
    # as soon as one region runs elsewhere.
    # host: "{node}.atoll.example.org"
    # Default: <id>-certificates, with ca.pem, auth.key, and NODE.pem and NODE.key of each node.
    # certificates: us-east-certificates
    # Where its pods may run, such as topology.kubernetes.io/region: us-east-1.
    # nodeSelector: {}
  - id: eu-west
    nodes: 3
  - id: ap-south
    nodes: 3

# HTTPS for clients, and no plain HTTP: for all regions of the cluster or none.
https:
  # A secret of the type kubernetes.io/tls, such as cert-manager makes. Its certificate has the names of all Services and nodes, as us-east,
  # us-east.store and *.us-east-nodes.store.svc of a region in namespace store. Nodes use a new one within minutes, without a restart.
  secret: ""
  # What in that secret is the certificate of its authority; empty where all systems trust that.
  authority: ca.crt

# Addresses and networks of the load balancers or ingress controllers that report client addresses
# with the PROXY protocol or X-Forwarded-For. Any pod in these ranges can claim any address.
trustedProxies: []

# More of regions.toml, as TOML: [replication], [clock], [storage], [http], [health], [auth], [audit], [objects].
options: ""

storage:
  # Beside the data a region that is away costs up to log_retention_bytes (8 GiB), and the last 256 MiB take no writes. To change
  # it later: docs/operations/kubernetes.md, "Larger volumes".
  size: 32Gi
  # Default: the cluster's default class. Every write waits for an fsync: use a local or fast one.
  className: ""

# Requests equal limits, so that a busy neighbour does not take a node's memory away. [storage] says how much RocksDB uses.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 1Gi}

# Nodes of a region stand on different machines and, where there are zones, are spread evenly over them. required: a pod waits
# where that cannot be; preferred: it stands elsewhere then. A machine that has two of three nodes takes a majority with it.
spread:
  machines: required
  zones: preferred

# How long the DNS of this Kubernetes cluster may tell a pod's old address: 30 s by default in CoreDNS. In a region of several
# nodes a new pod is not ready earlier. With too little an update takes the region's majority away for some seconds.
dnsTtlSeconds: 30

# Pauses rolling updates while another pod of the same region is not ready. The guard is a
# ValidatingAdmissionPolicy, so installing it requires cluster-wide permissions. Without the guard,
# an update can stop a second node and cost the region its quorum.
updateGuard:
  enabled: true

# For regions that run elsewhere: a Service for each node that publishes its QUIC port (UDP), and not HTTP.
nodeServices:
  enabled: false
  type: LoadBalancer
  # {node} is the name of the node.
  annotations: {}
  #   external-dns.alpha.kubernetes.io/hostname: "{node}.atoll.example.org"

# For clients inside this Kubernetes cluster: one Service for each region, with its name. S3 has port 9101.
service:
  type: ClusterIP
  # For NodePort and LoadBalancer: Local preserves the source address, and Cluster replaces it.
  externalTrafficPolicy: Cluster
  annotations: {}

# Clients show keys, but metrics and health are open to whoever reaches the HTTP port. Enabled: only these reach it and that of S3, and
# Prometheus needs to be one of them.
networkPolicy:
  enabled: false
  clients: []
  #  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}}

# Both need the Prometheus operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}

# RUST_LOG. Logs are JSON, one line for each event.
log: warn,atoll=info
extraArgs: []
podAnnotations: {}
tolerations: []
priorityClassName: ""
