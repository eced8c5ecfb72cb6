# The workers of docs/workers/worker-deployment.md, in the Kubernetes namespace of the nodes.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tenants
spec:
  # Each apply resets the fleet to this size. To autoscale, remove it as "Autoscaling" in
  # docs/placement.md describes: if you only delete the line, the next apply leaves one pod.
  replicas: 3
  selector:
    matchLabels: { app: tenants }
  strategy:
    # 10% is one pod for up to 10 replicas. The rollout stops while that many are not ready.
    rollingUpdate: { maxSurge: 10%, maxUnavailable: 0 }
  # A new pod gets its tenants when an old one leaves, usually within 25 s. They must have time
  # to fail before the next old pod leaves.
  minReadySeconds: 60
  # A pod may wait 300 s for a job's first run, and then for minReadySeconds again.
  progressDeadlineSeconds: 600
  template:
    metadata:
      labels: { app: tenants }
    spec:
      # An exit may save for 145 s, and 10 s are to spare. A quicker one does not wait.
      terminationGracePeriodSeconds: 155
      # As process 1, a worker would ignore SIGTERM until it has joined.
      shareProcessNamespace: true
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: tenants }
      containers:
        - name: worker
          image: registry.example/tenants:1
          ports:
            - { name: health, containerPort: 8080 }
            # If the worker serves methods. A NetworkPolicy must allow it from the callers' pods.
            - { name: calls, containerPort: 7100 }
          envFrom:
            - configMapRef: { name: shard-coordinator-client }
          env:
            - { name: SHARDCTL_CA_FILE, value: /etc/tenants/api-ca.pem }
            - { name: SHARDCTL_TOKEN_FILE, value: /etc/tenants/worker.token }
            - { name: SHARDCTL_PEER_PORT, value: "7100" }
            - { name: TMPDIR, value: /tmp }
            - { name: WORKER_HEALTH_ADDRESS, value: ":8080" }
            - name: WORKER_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: WORKER_HOST
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            # Unlike the image's tag, it also changes with the settings.
            - name: WORKER_VERSION
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['pod-template-hash']" }
            # If the tenants' own state fills the memory, read docs/workers/load.md. Then add
            # this, and `limits` below. The worker then gets no more tenants than fit.
            # - name: WORKER_MEMORY_LIMIT
            #   valueFrom:
            #     resourceFieldRef: { resource: limits.memory }
          startupProbe:
            httpGet: { path: /livez, port: health }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          readinessProbe:
            httpGet: { path: /readyz, port: health }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          livenessProbe:
            httpGet: { path: /livez, port: health }
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: { cpu: "1", memory: 256Mi }
            # For WORKER_MEMORY_LIMIT. Set both so that the tenants fit in one pod fewer than `replicas`.
            # limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: credentials, mountPath: /etc/tenants, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: credentials
          secret: { secretName: shard-coordinator-worker }
        # For the lock file that proves a crash. It outlasts a restart of the container.
        - name: tmp
          emptyDir: {}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tenants
spec:
  maxUnavailable: 1
  # Before Kubernetes 1.27 this has no effect, and pods that are not ready can block a machine's drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: { app: tenants }
