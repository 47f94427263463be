# The example API with oncegate, and a Redis as the store. First create the Secret, as in docs/guides/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [../example, redis.yaml]
