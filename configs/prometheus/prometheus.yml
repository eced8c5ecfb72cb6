# Scrapes the three nodes of configs/node-{1,2,3}.toml and evaluates the alert rules.
# Run with: prometheus --config.file configs/prometheus/prometheus.yml
#
# List every node, not a load balancer: only the current leader serves some metrics.

global:
  # The alert rules need several samples per minute.
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # Use one job per cluster, or give each cluster's targets a `cluster` label.
  - job_name: shard-coordinator
    static_configs:
      - targets: ["127.0.0.1:7070", "127.0.0.1:7170", "127.0.0.1:7270"]
    # If the cluster requires tokens, use one with the "metrics" role:
    # authorization: { credentials_file: /etc/shard-coordinator/metrics.token }
    # If the API uses TLS:
    # scheme: https
    # tls_config: { ca_file: /etc/shard-coordinator/api-ca.pem }
