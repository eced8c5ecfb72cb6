# The web service of docs/web/web-deployment.md, in the Kubernetes namespace of the nodes.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: counts
spec:
  # Each apply resets the fleet to this size. To autoscale, remove it as "Autoscaling" in
  # docs/placement.md describes: if you only delete the line, the next apply leaves one pod.
  replicas: 3
  selector:
    matchLabels: { app: counts }
  strategy:
    # A new pod is ready to take the shards before an old one stops. 10% is one pod for up to 10
    # replicas.
    rollingUpdate: { maxSurge: 10%, maxUnavailable: 0 }
  template:
    metadata:
      labels: { app: counts }
    spec:
      # preStop, then up to 145 s for an exit's saves, and 10 s to spare. A quicker one does not wait.
      terminationGracePeriodSeconds: 160
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: counts }
      containers:
        - name: web
          image: registry.example/counts:1
          args: [--timeout-lame-duck, "0"] # preStop does the waiting
          ports:
            - { name: http, containerPort: 8000 }
          envFrom:
            - configMapRef: { name: shard-coordinator-client }
            - secretRef: { name: counts-database }
          env:
            - { name: SHARDCTL_CA_FILE, value: /etc/counts/api-ca.pem }
            - { name: SHARDCTL_TOKEN_FILE, value: /etc/counts/executor.token }
            - { name: SHARDCTL_ROUTER_TOKEN_FILE, value: /etc/counts/router.token }
            - { name: SHARDCTL_PEER_PORT, value: "7100" }
            - { name: WEB_CONCURRENCY, value: "2" }
            - name: MACHINE_NAME
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            # Unlike the image's tag, it also changes with the settings.
            - name: APP_VERSION
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['pod-template-hash']" }
          lifecycle:
            # The pod gets requests until every proxy has learned that it is terminating.
            preStop:
              sleep: { seconds: 5 }
          startupProbe:
            tcpSocket: { port: http }
            periodSeconds: 1
            failureThreshold: 60
          readinessProbe:
            httpGet: { path: /ready, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Not /ready: a restart does not repair a network.
          livenessProbe:
            httpGet: { path: /login, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            # Each of the WEB_CONCURRENCY workers takes 100Mi, and 20 times the max_bytes of app.py
            # at worst. See "Memory" in docs/web/stored.md.
            requests: { cpu: "1", memory: 900Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: credentials, mountPath: /etc/counts, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: credentials
          projected:
            sources:
              - secret: { name: shard-coordinator-executor }
              - secret:
                  name: shard-coordinator-router
                  items: [{ key: router.token, path: router.token }]
        # For the workers' lock files. It outlasts a restart of the container.
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: counts
spec:
  selector: { app: counts }
  ports:
    - { name: http, port: 80, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: counts
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: counts }
