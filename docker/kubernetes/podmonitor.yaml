# Makes the Prometheus Operator scrape every oncegate sidecar in the namespace to which it is applied. See
# docs/guides/monitoring.md, which also installs the alerts.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: oncegate
  labels:
    # Must match the podMonitorSelector of your Prometheus. kube-prometheus-stack selects the name of its Helm release.
    release: kube-prometheus-stack
spec:
  # Only pods with a port of this name are scraped, so they need no label.
  selector: {}
  podMetricsEndpoints:
    - port: oncegate-admin
      path: /metrics
      interval: 15s
      relabelings:
        # The alerts and the dashboard assume that the instances of a job share a store, so each Deployment is a job
        # named NAMESPACE/DEPLOYMENT. Other pods keep the default, NAMESPACE/oncegate.
        - action: replace
          sourceLabels:
            - __meta_kubernetes_pod_controller_kind
            - __meta_kubernetes_namespace
            - __meta_kubernetes_pod_controller_name
          regex: ReplicaSet;(.+);(.+)-[^-]+
          targetLabel: job
          replacement: $1/$2
