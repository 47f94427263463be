apiVersion: apps/v1
kind: Deployment
metadata:
  name: legacy-api
  labels: { app: legacy-api }
spec:
  replicas: 2
  # A stalled rollout then keeps every old pod.
  strategy:
    rollingUpdate: { maxUnavailable: 0 }
  selector:
    matchLabels: { app: legacy-api }
  template:
    metadata:
      labels: { app: legacy-api }
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: api
          image: example.com/legacy-api:1
          ports:
            - name: http
              containerPort: 9181   # oncegate listens here, and forwards to the API.
          readinessProbe:
            httpGet: { path: /health, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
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
# The API's own port is closed, so no client can go around oncegate. Kubelet probes are exempt from network policies.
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
        - { port: 9181 }
    - from:
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: monitoring }
      ports:
        - { port: 9180 }
