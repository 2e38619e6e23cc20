# Runs everything on one small node. The cluster then survives a pod crash, but not the loss of the node's disk.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: StatefulSet, name: order }
    patch: |
      - { op: remove, path: /spec/template/spec/affinity }
      - { op: replace, path: /spec/template/spec/containers/0/resources/requests/memory, value: 256Mi }
  - target: { kind: StatefulSet|Deployment, name: order|catalog|frontend }
    patch: |
      - { op: replace, path: /spec/template/spec/containers/0/resources/requests/cpu, value: 100m }
  # Evicted pods have no other node to go to, so the budgets would block 'kubectl drain' forever.
  - target: { kind: PodDisruptionBudget }
    patch: |
      - { op: replace, path: /spec/maxUnavailable, value: 100% }
