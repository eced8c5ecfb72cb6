# Scrapes the nodes of docs/web/web-deployment.md, which also export the metrics of the web workers.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: shard-coordinator
    scheme: https
    tls_config: { ca_file: api-ca.pem }
    authorization: { credentials_file: metrics.token }
    static_configs:
      - targets: ["n1.example:7070", "n2.example:7070", "n3.example:7070"]
