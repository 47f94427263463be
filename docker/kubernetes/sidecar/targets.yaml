# Your Deployment, which gets the sidecar. Set its name, and its `namespace` if your manifests have one. The build fails
# unless it exists. Repeat the document to select more.
#
# oncegate gets no traffic until you add your Service in the same way. Do that only when every pod has the sidecar, or
# the Service has no pod to send requests to.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: legacy-api
  labels: { oncegate: enabled }
