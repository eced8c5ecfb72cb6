# Scales the executors of the namespace `orders` with KEDA. See "Autoscaling" in docs/placement.md.
# If the namespace has a ceiling, use scaled-object-peak.yaml instead.
# Needs KEDA 2.10 or later. First remove `replicas` from the Deployment, as that page describes.
#
# To adapt it, set `scaleTargetRef.name` to your Deployment and each `serverAddress` to your
# Prometheus, and put your namespace in the queries. If several clusters have a namespace of that
# name, add the cluster's `job` or `cluster` label. Keep the queries' `max`, because an old and a new
# leader can briefly both export the metrics.
#
# Set the second trigger's `threshold` to your high mark. That trigger sums `executor_recent_load`,
# each executor's load divided by its capacity. The metric omits executors that are silent, report no
# load, or are beyond the series limit. If yours are beyond it, use scaled-object-peak.yaml.
#
# While a query has no result, Kubernetes removes no executor. Do not add `or vector(0)` or KEDA's
# `fallback`, which would resize the fleet then. The metrics are missing while there is no leader.
# Without pools and ceilings, `executors_needed` is also missing if no number of executors would do.
#
# Raise the `scaleUp` policy if your executors share no database, or if shards must not wait for room.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: orders-executors
spec:
  scaleTargetRef:
    name: orders-executors # your Deployment; add `kind: StatefulSet` for one of those
  minReplicaCount: 2
  maxReplicaCount: 50 # no more than your database can serve
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleUp:
          # Executors that wait for a slow database look full too, and more of them do not help.
          # Kubernetes rounds up, so a small fleet grows by one executor a minute.
          policies: [{ type: Percent, value: 20, periodSeconds: 60 }]
        scaleDown:
          # Executors that were added for one burst stay for the next.
          stabilizationWindowSeconds: 1800
          # Each removed executor hands over its shards.
          policies: [{ type: Pods, value: 1, periodSeconds: 120 }]
  triggers: # the one that asks for more replicas wins
    # The lasting need. `and` makes the result empty while the metric is missing.
    - type: prometheus
      metricType: AverageValue # replicas = value / threshold, rounded up
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        query: >-
          avg_over_time(max(shard_coordinator_executors_needed{namespace="orders"})[30m:15s])
          and max(shard_coordinator_executors_needed{namespace="orders"})
        # Kubernetes ignores a shortfall of up to 10 %. With "1", the fleet could stay too small.
        # With "0.9", a fleet of exactly the needed size would grow.
        threshold: "0.91"
        # By default, KEDA reads an empty result as 0.
        ignoreNullValues: "false"
    # A sudden rise of the load.
    - type: prometheus
      metricType: AverageValue
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        query: >-
          max(sum without (executor) (shard_coordinator_executor_recent_load{namespace="orders"}))
        threshold: "0.75" # the namespace's balancer.high_mark
        ignoreNullValues: "false"
