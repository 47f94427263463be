apiVersion: v1
kind: Pod
metadata:
  name: driver
  labels: { app: driver }
spec:
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 65534
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: driver
      image: python
      command: [python3, /srv/workload.py, driver]
      readinessProbe:
        httpGet: { path: /, port: 8000 }
        periodSeconds: 2
        timeoutSeconds: 30
      resources: { requests: { cpu: 10m } }
      volumeMounts:
        - { name: workload, mountPath: /srv }
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
  volumes:
    - name: workload
      configMap: { name: workload }
---
apiVersion: v1
kind: Service
metadata:
  name: driver
spec:
  selector: { app: driver }
  ports:
    - port: 8000
