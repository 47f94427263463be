# What a user of Kustomize has before the guide. It has its own namespace, hook and grace period, and a second port.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: legacy-api
  namespace: shop
spec:
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/instance: legacy-api }
  template:
    metadata:
      labels: { app.kubernetes.io/instance: legacy-api }
    spec:
      terminationGracePeriodSeconds: 90
      shareProcessNamespace: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: api
          image: python
          command: [python3, /srv/workload.py, api]
          ports:
            - name: metrics
              containerPort: 9090
            - name: http
              containerPort: 8080
          readinessProbe: { httpGet: { path: /health, port: http }, periodSeconds: 2, timeoutSeconds: 5 }
          livenessProbe: { httpGet: { path: /health, port: http }, initialDelaySeconds: 30, timeoutSeconds: 5 }
          lifecycle:
            preStop: { exec: { command: [python3, /srv/workload.py, hook] } }
          resources: { requests: { cpu: 10m } }
          volumeMounts:
            - { name: workload, mountPath: /srv }
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
      volumes:
        - { name: workload, configMap: { name: workload } }
---
apiVersion: v1
kind: Service
metadata:
  name: legacy-api
  namespace: shop
spec:
  selector: { app.kubernetes.io/instance: legacy-api }
  ports:
    - name: metrics
      port: 9090
    - name: http
      port: 80
      targetPort: http
