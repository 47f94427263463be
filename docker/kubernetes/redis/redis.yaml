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
          # 7.2 is the last series under the BSD licence. Later ones work too.
          image: redis:7.2-bookworm
          args:
            - redis-server
            - --requirepass
            - $(REDIS_PASSWORD)
            - --appendonly
            - "yes"
            - --appendfsync
            - always
            # This holds about 60,000 payments. See "Sizing" in docs/reference/redis.md.
            - --maxmemory
            - 256mb
            - --maxmemory-policy
            - noeviction
          env:
            - name: REDIS_PASSWORD
              valueFrom: { secretKeyRef: { name: oncegate, key: store-password } }
            # Used by redis-cli in the readiness probe.
            - name: REDISCLI_AUTH
              valueFrom: { secretKeyRef: { name: oncegate, key: store-password } }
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
# Only your API's pods may connect to Redis. Put in one of their labels under `from`.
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
