# Three nodes with TLS, tokens and journals. See "In Kubernetes" in docs/deployment.md.
#
# `shard-coordinator init --kubernetes NAMESPACE --image IMAGE` writes these objects with their
# secrets. The members have the pods' names. To apply this file directly, create two secrets first:
#
#     shard-coordinator-tls     Raft: ca.pem, and POD.pem and POD.key for each pod (never ca.key)
#                               API: api-ca.pem, api.pem and api.key
#     shard-coordinator-tokens  tokens.toml
apiVersion: v1
kind: ConfigMap
metadata:
  name: shard-coordinator
  labels: { app.kubernetes.io/name: shard-coordinator }
data:
  node.toml: |
    # The StatefulSet sets node.name, api.advertised_url and the Raft certificate for each pod
    # through environment variables.
    [node]
    raft_bind = "*:7071"

    # Use DNS names, because a recreated pod gets a new IP address.
    [node.peers]
    shard-coordinator-0 = "shard-coordinator-0.shard-coordinator-peers:7071"
    shard-coordinator-1 = "shard-coordinator-1.shard-coordinator-peers:7071"
    shard-coordinator-2 = "shard-coordinator-2.shard-coordinator-peers:7071"

    [api]
    bind = "*:7070"

    # Without a journal, losing two pods at once loses pins, parks and drains.
    [storage]
    dir = "/var/lib/shard-coordinator/journal"

    [security]
    peer_ca = "/etc/shard-coordinator/tls/ca.pem"
    api_certificate = "/etc/shard-coordinator/tls/api.pem"
    api_key = "/etc/shard-coordinator/tls/api.key"
    api_ca = "/etc/shard-coordinator/tls/api-ca.pem"
    tokens_file = "/etc/shard-coordinator/tokens/tokens.toml"

    [log]
    format = "json"
---
# The headless service through which nodes reach each other.
apiVersion: v1
kind: Service
metadata:
  name: shard-coordinator-peers
  labels: { app.kubernetes.io/name: shard-coordinator }
spec:
  clusterIP: None
  # Nodes must resolve each other before any of them can become ready.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: shard-coordinator }
  ports:
    - { name: raft, port: 7071, targetPort: raft }
    - { name: api, port: 7070, targetPort: api }
---
# The service for clients. Any ready node can handle a request.
apiVersion: v1
kind: Service
metadata:
  name: shard-coordinator
  labels: { app.kubernetes.io/name: shard-coordinator }
spec:
  selector: { app.kubernetes.io/name: shard-coordinator }
  ports:
    - { name: api, port: 7070, targetPort: api }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shard-coordinator
  labels: { app.kubernetes.io/name: shard-coordinator }
spec:
  # A majority needs two of the three nodes.
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: shard-coordinator }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shard-coordinator
  labels: { app.kubernetes.io/name: shard-coordinator }
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: shard-coordinator }
  policyTypes: [Ingress]
  ingress:
    # Only nodes may reach the Raft port.
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: shard-coordinator }
      ports:
        - { protocol: TCP, port: 7071 }
    # Tokens control access to the API.
    - ports:
        - { protocol: TCP, port: 7070 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shard-coordinator
  labels: { app.kubernetes.io/name: shard-coordinator }
spec:
  serviceName: shard-coordinator-peers
  # Must equal the number of peers above. Scaling alone does not change the members.
  replicas: 3
  # Start the pods together, because one node cannot become ready alone.
  podManagementPolicy: Parallel
  # A version that crashes early stops the rollout at the first node. Executors also need this
  # time to reconnect to a restarted node, before the leader stops and they all turn to it.
  # With Parallel, a rollout waits for it only in Kubernetes 1.34 or later. For older versions,
  # see "Before Kubernetes 1.34" in docs/deployment.md.
  minReadySeconds: 60
  updateStrategy: { type: RollingUpdate }
  selector:
    matchLabels: { app.kubernetes.io/name: shard-coordinator }
  template:
    metadata:
      labels: { app.kubernetes.io/name: shard-coordinator }
    spec:
      # Nodes do not use the Kubernetes API.
      automountServiceAccountToken: false
      # The node transfers leadership, ends long polls and waits 3 s for requests in progress.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Lets this group write the journal and read the root-owned keys.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # One node per machine, so that a machine failure cannot remove the majority.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: shard-coordinator }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: shard-coordinator }
      containers:
        - name: node
          image: shard-coordinator:0.22.0
          args: ["--config", "/etc/shard-coordinator/settings/node.toml"]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: SHARD_COORDINATOR__NODE__NAME
              value: $(POD_NAME)
            - name: SHARD_COORDINATOR__API__ADVERTISED_URL
              value: https://$(POD_NAME).shard-coordinator-peers.$(POD_NAMESPACE).svc:7070
            - name: SHARD_COORDINATOR__SECURITY__PEER_CERTIFICATE
              value: /etc/shard-coordinator/tls/$(POD_NAME).pem
            - name: SHARD_COORDINATOR__SECURITY__PEER_KEY
              value: /etc/shard-coordinator/tls/$(POD_NAME).key
          ports:
            - { name: api, containerPort: 7070 }
            - { name: raft, containerPort: 7071 }
          # Allows a minute to load a large state.
          startupProbe:
            httpGet: { path: /livez, port: api, scheme: HTTPS }
            periodSeconds: 2
            failureThreshold: 30
          # Liveness only. Using /readyz here could restart every node during a partition.
          livenessProbe:
            httpGet: { path: /livez, port: api, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
          # Ready means that the node knows the leader and has caught up. A new pod also needs a
          # link to every running member, so a rollout waits until stale DNS records expire.
          readinessProbe:
            httpGet: { path: /readyz, port: api, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            # No CPU limit, because a throttled leader loses leadership.
            requests: { cpu: "1", memory: 1Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: settings, mountPath: /etc/shard-coordinator/settings, readOnly: true }
            - { name: tls, mountPath: /etc/shard-coordinator/tls, readOnly: true }
            - { name: tokens, mountPath: /etc/shard-coordinator/tokens, readOnly: true }
            - { name: journal, mountPath: /var/lib/shard-coordinator }
      volumes:
        - name: settings
          configMap: { name: shard-coordinator }
        - name: tls
          secret: { secretName: shard-coordinator-tls, defaultMode: 288 } # 0440
        - name: tokens
          secret: { secretName: shard-coordinator-tokens, defaultMode: 288 } # 0440
  volumeClaimTemplates:
    - metadata:
        name: journal
      spec:
        accessModes: [ReadWriteOnce]
        # Use a disk that honors fsync and completes it within 5 ms.
        resources: { requests: { storage: 5Gi } }
