# Makes the example's API container run workload.py, and lets it kill oncegate.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: legacy-api
spec:
  template:
    spec:
      shareProcessNamespace: true
      containers:
        - name: api
          command: [python3, /srv/workload.py, api]
          resources: { requests: { cpu: 10m } }
          volumeMounts:
            - { name: workload, mountPath: /srv }
          securityContext:
            runAsUser: 65532
      volumes:
        - name: workload
          configMap: { name: workload }
