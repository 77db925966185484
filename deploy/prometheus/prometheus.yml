# Prometheus configuration for the Compose cluster. Intervals and job names follow docs/operations/.
global:
  scrape_interval: 5s
  scrape_timeout: 4s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  # Nodes add `region` and `node` labels to their metrics. Target labels are needed only for `up`.
  - job_name: atoll
    honor_labels: true
    scheme: https
    tls_config: {ca_file: /run/secrets/ca.pem}
    file_sd_configs:
      - files: [/etc/atoll-nodes.yml]

  - job_name: balancers
    static_configs:
      - targets: [balancer:8404, balancer-us-east:8404, balancer-eu-west:8404, balancer-ap-south:8404]

  - job_name: dns
    static_configs:
      - targets: [dns:8053]

  - job_name: prometheus
    static_configs:
      - targets: [127.0.0.1:9090]
