# The example API with oncegate as its sidecar, and your existing PostgreSQL as the store. Set its address below. See
# docs/guides/kubernetes.md, and docs/guides/postgresql.md for oncegate's own database, its role and TLS.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [../example]
components: [../sidecar]

configMapGenerator:
  - name: oncegate-env
    literals:
      - ONCEGATE_STORE=postgres://oncegate@postgresql:5432/oncegate
      - ONCEGATE_UPSTREAM=http://127.0.0.1:9000
      - ONCEGATE_HEALTH_URI=/health
      # The networks of your ingress controller or load balancer, such as 10.0.8.0/24, separated by commas.
      # X-Forwarded-* headers from other peers are dropped, so the API would see plain HTTP.
      - ONCEGATE_TRUSTED_PROXIES=
