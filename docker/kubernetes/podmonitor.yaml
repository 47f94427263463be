# Makes the Prometheus Operator scrape every oncegate sidecar in the namespace to which it is applied.
#
# 1. Print the labels that your Prometheus selects. It silently ignores monitors and rules without them.
#      kubectl get prometheus -A -o jsonpath='{..podMonitorSelector} {..ruleSelector}'
# 2. Correct the label below, and apply this file to each namespace that runs oncegate.
# 3. Create one PrometheusRule with the selected label. Its `spec` is the content of config/prometheus/alerts.yaml.
#    Also alert on `up{container="oncegate"} == 0`.
# 4. Query `oncegate_build_info`, which must have a series for each pod. If a pod is missing, let Prometheus reach port
#    9180 in your network policy. The examples allow only the namespace `monitoring`.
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
