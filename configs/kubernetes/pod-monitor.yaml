# Scrapes the nodes with the Prometheus Operator. See "In Kubernetes" in docs/deployment.md.
#
# prometheus.io annotations cannot be used, because /metrics needs a token. Create a secret first:
#
#     shard-coordinator-metrics  metrics.token and api-ca.pem
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: shard-coordinator
  labels: { app.kubernetes.io/name: shard-coordinator }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: shard-coordinator }
  podMetricsEndpoints:
    - port: api
      scheme: https
      interval: 15s
      # Otherwise the Kubernetes namespace replaces the metrics' own `namespace` label.
      honorLabels: true
      authorization:
        credentials: { name: shard-coordinator-metrics, key: metrics.token }
      tlsConfig:
        ca:
          secret: { name: shard-coordinator-metrics, key: api-ca.pem }
        # Pods are scraped by IP address. Use a name that the API certificate covers.
        serverName: shard-coordinator.shards.svc
