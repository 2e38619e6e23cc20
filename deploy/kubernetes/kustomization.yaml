# kubectl apply --kustomize deploy/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: bazaar
resources:
  - namespace.yaml
  - services.yaml
  - order.yaml
  - catalog.yaml
  - frontend.yaml
  - toolbox.yaml
  - network.yaml
# With fewer than three nodes, use [secure, single-node]. 'secure' turns on TLS and tokens, and lets clients and Prometheus
# in. Leave it out only for a trial.
components: [secure]
# Kustomize appends a hash of the content to the name, so changing a file restarts the pods one by one.
configMapGenerator:
  - name: cluster
    files: [cluster.toml, stocks.toml]
  # Plain HTTP: only the network policies restrict who can connect.
  - name: environment
    literals: [BAZAAR_URL=http://bazaar, BAZAAR_INSECURE=true]
images:
  - name: stock-bazaar
    newName: stock-bazaar
    newTag: latest
