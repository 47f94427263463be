# An API with oncegate, as at the end of docs/guides/kubernetes.md. ../redis and ../postgresql give it a store.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [api.yaml]
patches:
  - path: oncegate.yaml
configMapGenerator:
  - name: oncegate
    files: [oncegate.toml]
