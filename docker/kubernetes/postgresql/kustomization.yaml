# The example API with oncegate, and your existing PostgreSQL as the store. Set its address below. See
# docs/guides/kubernetes.md for the Secret, and docs/guides/postgresql.md for oncegate's own database, its role and TLS.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [../example]
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: legacy-api
      spec:
        template:
          spec:
            containers:
              - name: api   # Kustomize would otherwise put oncegate first.
              - name: oncegate
                env:
                  - { name: ONCEGATE_STORE, value: "postgres://oncegate@postgresql:5432/oncegate" }
