# Your Deployment, which gets the sidecar, and your Service, which sends its traffic there. Set their names, and their
# `namespace` if your manifests have one. The build fails unless both exist. Repeat a document to select more.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: legacy-api
  labels: { oncegate: enabled }
---
apiVersion: v1
kind: Service
metadata:
  name: legacy-api
  labels: { oncegate: enabled }
