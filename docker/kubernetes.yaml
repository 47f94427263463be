# An API with oncegate as its sidecar and Redis as the store. Requires Kubernetes 1.33 or later (native sidecars).
# All pods meet the `restricted` Pod Security Standard.
#
#   kubectl create secret generic oncegate --from-literal=redis-password="$(openssl rand -hex 32)" \
#       --from-literal=encryption-key="$(openssl rand -base64 32)" --from-literal=hash-key="$(openssl rand -base64 32)" \
#       --from-literal=admin-token="$(openssl rand -hex 32)"
#   kubectl apply -f docker/kubernetes.yaml
#
# Before applying, replace the two example.com images, set your API's port and health check path, and make the API
# listen on 127.0.0.1.
# The store must be Redis: an embedded store is not shared between pods and is deleted with its pod.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: legacy-api
  labels: { app: legacy-api }
spec:
  replicas: 2
  selector:
    matchLabels: { app: legacy-api }
  template:
    metadata:
      labels: { app: legacy-api }
    spec:
      automountServiceAccountToken: false
      # Must exceed the API's preStop hook (37s) plus the API's own shutdown time (10s).
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        # `restartPolicy: Always` makes this init container a sidecar, which starts before the API.
        - name: oncegate
          image: example.com/oncegate:0.1.0
          restartPolicy: Always
          env:
            - name: ONCEGATE_LISTEN
              value: 0.0.0.0:8080
            # The networks of your ingress controller or load balancer, such as 10.0.8.0/24, separated by commas.
            # X-Forwarded-* headers from other peers are dropped, so the API would see plain HTTP.
            - name: ONCEGATE_TRUSTED_PROXIES
              value: ""
            - name: ONCEGATE_UPSTREAM
              value: http://127.0.0.1:9000
            # On shutdown, fail readiness but keep serving until load balancers have removed this pod.
            - name: ONCEGATE_SHUTDOWN_DELAY
              value: 10s
            - name: REDIS_PASSWORD
              valueFrom: { secretKeyRef: { name: oncegate, key: redis-password } }
            - name: ONCEGATE_STORE
              value: redis://:$(REDIS_PASSWORD)@oncegate-redis:6379/0
            - name: ONCEGATE_ENCRYPTION_KEY
              valueFrom: { secretKeyRef: { name: oncegate, key: encryption-key } }
            - name: ONCEGATE_HASH_KEY
              valueFrom: { secretKeyRef: { name: oncegate, key: hash-key } }
            - name: ONCEGATE_ADMIN_TOKEN
              valueFrom: { secretKeyRef: { name: oncegate, key: admin-token } }
          ports:
            - { name: http, containerPort: 8080 }
            - { name: health, containerPort: 9180 }
          # The API starts after this probe passes. /livez does not depend on Redis.
          startupProbe:
            httpGet: { path: /livez, port: health }
            periodSeconds: 1
            failureThreshold: 30
          livenessProbe:
            httpGet: { path: /livez, port: health }
            periodSeconds: 10
            timeoutSeconds: 3
          # All pods share Redis. If its outage made them unready, requests that do not need it would fail too.
          readinessProbe:
            httpGet: { path: "/readyz?exclude=store", port: health }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # The preStop hooks of a pod run concurrently, so oncegate drains while the API is still running.
          lifecycle:
            preStop:
              exec: { command: [/oncegate, drain, --wait] }
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            # Twice limits.body_memory (256MiB). See docs/guides/overload.md.
            limits: { memory: 512Mi }
          securityContext:
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
      containers:
        - name: api
          image: example.com/legacy-api:1
          env:
            # Listen on the pod's loopback interface, so that clients cannot bypass the sidecar.
            - { name: HOST, value: 127.0.0.1 }
            - { name: PORT, value: "9000" }
          # The kubelet cannot reach loopback, so this probe goes through the sidecar. It does not depend on Redis.
          readinessProbe:
            httpGet: { path: /healthz, port: 8080 }
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            # Keep the API running while oncegate drains: shutdown_delay (10s) + shutdown_grace (25s) + margin.
            preStop: { sleep: { seconds: 37 } }
          securityContext:
            runAsUser: 65534
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
---
apiVersion: v1
kind: Service
metadata:
  name: legacy-api
spec:
  selector: { app: legacy-api }
  ports:
    # Targets the sidecar, not the API.
    - { name: http, port: 80, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: legacy-api
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: legacy-api }
---
# Allows traffic to oncegate's proxy port from anywhere, and to its admin port from the monitoring namespace.
# Kubelet probes are exempt from network policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: legacy-api
spec:
  podSelector:
    matchLabels: { app: legacy-api }
  policyTypes: [Ingress]
  ingress:
    - ports:
        - { port: http }
    - from:
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: monitoring }
      ports:
        - { port: health }
---
# A single Redis that syncs every write before replying and never evicts. For failover, see docs/guides/redis.md.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: oncegate-redis
spec:
  serviceName: oncegate-redis
  replicas: 1
  selector:
    matchLabels: { app: oncegate-redis }
  template:
    metadata:
      labels: { app: oncegate-redis }
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: redis
          image: redis:7.2-bookworm
          args:
            - redis-server
            - --requirepass
            - $(REDIS_PASSWORD)
            - --appendonly
            - "yes"
            - --appendfsync
            - always
            - --maxmemory
            - 256mb
            - --maxmemory-policy
            - noeviction
          env:
            - name: REDIS_PASSWORD
              valueFrom: { secretKeyRef: { name: oncegate, key: redis-password } }
            # Used by redis-cli in the readiness probe.
            - name: REDISCLI_AUTH
              valueFrom: { secretKeyRef: { name: oncegate, key: redis-password } }
          ports:
            - { name: redis, containerPort: 6379 }
          readinessProbe:
            exec: { command: [redis-cli, ping] }
            periodSeconds: 5
            timeoutSeconds: 3
          volumeMounts:
            - { name: data, mountPath: /data }
          resources:
            requests: { cpu: 50m, memory: 128Mi }
            # Twice maxmemory, because an AOF rewrite forks Redis and copies modified pages.
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 2Gi }
---
apiVersion: v1
kind: Service
metadata:
  name: oncegate-redis
spec:
  selector: { app: oncegate-redis }
  ports:
    - { name: redis, port: 6379, targetPort: redis }
---
# Only the application pods may connect to Redis.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: oncegate-redis
spec:
  podSelector:
    matchLabels: { app: oncegate-redis }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app: legacy-api }
      ports:
        - { port: redis }
