# Use this in place of scaled-object.yaml if the namespace has a ceiling, or if its executors can be
# full while their loads are low. It follows every rise of `executors_needed` at once, and so resizes
# the fleet more often. See "Autoscaling" in docs/placement.md.
# Needs KEDA 2.10 or later. First remove `replicas` from the Deployment, as that page describes.
# The header of scaled-object.yaml says how to adapt both files.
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
          stabilizationWindowSeconds: 600
          # Each removed executor hands over its shards.
          policies: [{ type: Pods, value: 1, periodSeconds: 120 }]
  triggers:
    - type: prometheus
      metricType: AverageValue # replicas = value / threshold, rounded up
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        query: max(max_over_time(shard_coordinator_executors_needed{namespace="orders"}[2m]))
        # Kubernetes ignores a shortfall of up to 10 %. With "1", shards could wait indefinitely.
        # With "0.9", a fleet of exactly the needed size would grow.
        threshold: "0.91"
        # By default, KEDA reads an empty result as 0.
        ignoreNullValues: "false"
