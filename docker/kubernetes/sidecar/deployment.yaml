apiVersion: apps/v1
kind: Deployment
metadata:
  name: selected-by-label
spec:
  template:
    spec:
      # Must exceed the API's preStop hook (37s) plus the API's own shutdown time.
      terminationGracePeriodSeconds: 60
      initContainers:
        # `restartPolicy: Always` makes this init container a sidecar, which starts before the API.
        - name: oncegate
          image: example.com/oncegate:0.1.0
          restartPolicy: Always
          # Your kustomization generates this ConfigMap, with at least ONCEGATE_STORE.
          envFrom:
            - configMapRef: { name: oncegate-env }
          env:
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
            # Twice limits.body_memory (256MiB). See docs/reference/limits.md.
            limits: { memory: 512Mi }
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
      volumes:
        - name: oncegate-config
          configMap: { name: oncegate-config }
