# Values that add oncegate as a native sidecar to your API's Helm chart. Requires Kubernetes 1.33 or later.
#
# Charts name these values differently, and Helm ignores a value that no template reads. docs/guides/helm.md lists the
# other names, and how to check the result.

podAnnotations:
  # Your routes. The volume below mounts this annotation as a file, so an edit replaces the pods, and a rollback
  # restores it.
  oncegate.toml: |
    [[route]]
    name = "create-payment"
    path = "/api/payments"
    methods = ["POST"]
    key.required = true
    reference = ["json:/order_id"]

# Helm replaces lists instead of merging them. Put your own volumes and init containers before these entries.
volumes:
  - name: oncegate-config
    downwardAPI:
      items:
        - path: oncegate.toml
          fieldRef: { fieldPath: "metadata.annotations['oncegate.toml']" }

initContainers:
  # `restartPolicy: Always` makes this init container a sidecar, which starts before the API.
  - name: oncegate
    image: example.com/oncegate:0.1.0
    restartPolicy: Always
    env:
      - name: ONCEGATE_STORE
        value: redis://oncegate-redis:6379/0
      - name: ONCEGATE_UPSTREAM
        value: http://127.0.0.1:9000
      # The networks of your ingress controller or load balancer, such as 10.0.8.0/24, separated by commas.
      - name: ONCEGATE_TRUSTED_PROXIES
        value: ""
      # On shutdown, fail readiness but keep serving until load balancers have removed this pod.
      - name: ONCEGATE_SHUTDOWN_DELAY
        value: 10s
      - name: ONCEGATE_STORE_PASSWORD
        valueFrom: { secretKeyRef: { name: oncegate, key: store-password } }
      - name: ONCEGATE_ENCRYPTION_KEY
        valueFrom: { secretKeyRef: { name: oncegate, key: encryption-key } }
      - name: ONCEGATE_HASH_KEY
        valueFrom: { secretKeyRef: { name: oncegate, key: hash-key } }
      # In a variable, the preStop hook finds the token even if the file cannot be read.
      - name: ONCEGATE_ADMIN_TOKEN
        valueFrom: { secretKeyRef: { name: oncegate, key: admin-token } }
    volumeMounts:
      - { name: oncegate-config, mountPath: /etc/oncegate, readOnly: true }
    ports:
      - { name: oncegate, containerPort: 8080 }
      - { name: oncegate-admin, containerPort: 9180 }
    # The API starts after this probe passes. A wrong store address or password therefore stalls a rollout, and no
    # new pod starts during a store outage.
    startupProbe:
      httpGet: { path: /startupz, port: oncegate-admin }
      periodSeconds: 2
      timeoutSeconds: 2
      failureThreshold: 60
    livenessProbe:
      httpGet: { path: /livez, port: oncegate-admin }
      periodSeconds: 10
      timeoutSeconds: 3
    # All pods share the store. If its outage made them unready, requests that do not need it would fail too.
    readinessProbe:
      httpGet: { path: "/readyz?exclude=store", port: oncegate-admin }
      periodSeconds: 2
      timeoutSeconds: 2
      failureThreshold: 2
    # A sidecar gets SIGTERM only after the API has exited. The preStop hooks of a pod run concurrently, so with
    # this one oncegate drains while the API is still running.
    lifecycle:
      preStop:
        exec: { command: [oncegate, drain] }
    resources:
      requests: { cpu: 50m, memory: 64Mi }
      # Twice limits.body_memory (256MiB). See docs/guides/overload.md.
      limits: { memory: 512Mi }
    securityContext:
      runAsNonRoot: true
      runAsUser: 65532
      runAsGroup: 65532
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: { drop: [ALL] }
      seccompProfile: { type: RuntimeDefault }

service:
  targetPort: oncegate

# The remaining values are for your API's container. It listens on loopback, which the kubelet cannot reach, so its HTTP
# probes go through oncegate.
livenessProbe:
  httpGet: { port: 8080 }
readinessProbe:
  httpGet: { port: 8080 }

# Keep the API running while oncegate drains: shutdown_delay (10s) + shutdown_grace (25s) + margin.
lifecycle:
  preStop:
    sleep: { seconds: 37 }
# Must exceed that hook plus the API's own shutdown time.
terminationGracePeriodSeconds: 60
