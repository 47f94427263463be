# The values that a user of the chart from `helm create` would already have. The guide's own are appended.
replicaCount: 2
image: { repository: example.com/legacy-api, tag: "1" }
podLabels: { app: legacy-api }
podSecurityContext:
  runAsNonRoot: true
  seccompProfile: { type: RuntimeDefault }
securityContext:
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
