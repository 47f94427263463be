# The values that a user of the chart from `helm create` would already have.
replicaCount: 2
service: { port: 8080 }
readinessProbe:
  httpGet: { path: /health }
  periodSeconds: 2
  timeoutSeconds: 5
livenessProbe:
  httpGet: { path: /health, port: http }
  initialDelaySeconds: 30
  timeoutSeconds: 5
podAnnotations: { team: payments }
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  seccompProfile: { type: RuntimeDefault }
securityContext:
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
resources: { requests: { cpu: 10m } }
volumeMounts:
  - { name: workload, mountPath: /srv }
volumes:
  - { name: workload, configMap: { name: workload } }
