# Adds oncegate to your API's pods. Put in your own values at 1 to 4.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: legacy-api   # 1. Your Deployment.
spec:
  template:
    spec:
      terminationGracePeriodSeconds: 67   # The hook below takes 37 seconds, and your API keeps the default 30.
      containers:
        - name: api   # 2. Your API's container.
          lifecycle:
            # Your API keeps running until oncegate has finished its requests.
            preStop: { sleep: { seconds: 37 } }
        - name: oncegate
          image: registry.example/oncegate:0.1.0   # 3. A release's image, or your own.
          env:
            - { name: ONCEGATE_STORE, value: "redis://oncegate-redis:6379/0" }   # 4. Your store.
            - { name: ONCEGATE_LISTEN, value: "0.0.0.0:9181" }
            - { name: ONCEGATE_SHUTDOWN_DELAY, value: 10s }
            # These are the private networks. If clients can reach the Service without your ingress, list only the
            # ingress. Otherwise, those clients could forge the headers that oncegate trusts.
            - name: ONCEGATE_TRUSTED_PROXIES
              value: 10.0.0.0/8,100.64.0.0/10,172.16.0.0/12,192.168.0.0/16
            - name: ONCEGATE_STORE_PASSWORD
              valueFrom: { secretKeyRef: { name: oncegate, key: store-password } }
            - name: ONCEGATE_ADMIN_TOKEN
              valueFrom: { secretKeyRef: { name: oncegate, key: admin-token } }
          ports:
            - { name: oncegate-admin, containerPort: 9180 }
          volumeMounts:
            - { name: oncegate, mountPath: /etc/oncegate, readOnly: true }
          startupProbe: { httpGet: { path: /startupz, port: 9180 }, periodSeconds: 2, failureThreshold: 60 }
          readinessProbe:
            httpGet: { path: "/readyz?exclude=store", port: 9180 }
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe: { httpGet: { path: /livez, port: 9180 }, timeoutSeconds: 3 }
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            limits: { memory: 512Mi }
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
      volumes:
        - name: oncegate
          projected:
            sources:
              - secret: { name: oncegate }
              - configMap: { name: oncegate }
