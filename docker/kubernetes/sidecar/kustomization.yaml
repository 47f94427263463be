# Adds oncegate to the Deployment in targets.yaml, and sends the traffic of any Service there through it. Requires
# Kubernetes 1.33 or later (native sidecars). See docs/guides/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

configMapGenerator:
  - name: oncegate-config
    files: [oncegate.toml]

patches:
  # A patch with a `target` is skipped in silence if nothing matches. This one has none, so it must match, and it adds
  # the label that the others select.
  - path: targets.yaml
  - target: { group: apps, kind: Deployment, labelSelector: oncegate=enabled }
    path: deployment.yaml
  # That patch puts oncegate first. Start it after the other init containers, one of which may be the store's proxy.
  - target: { group: apps, kind: Deployment, labelSelector: oncegate=enabled }
    patch: |
      - { op: test, path: /spec/template/spec/initContainers/0/name, value: oncegate }
      - { op: move, from: /spec/template/spec/initContainers/0, path: /spec/template/spec/initContainers/- }
  # Keep the API running while oncegate drains: shutdown_delay (10s) + shutdown_grace (25s) + margin. This replaces the
  # hooks of the first container.
  - target: { group: apps, kind: Deployment, labelSelector: oncegate=enabled }
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/lifecycle
        value: { preStop: { sleep: { seconds: 37 } } }
  - target: { kind: Service, labelSelector: oncegate=enabled }
    path: service-port.yaml
