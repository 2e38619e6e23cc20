# Who may connect to whom. All other incoming connections are rejected, if the cluster's network enforces policies.
# Only our own pods are listed here. Clients and Prometheus need credentials, so secure/network.yaml lets them in.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nothing-else
spec:
  podSelector: {}
  policyTypes: [Ingress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: order
spec:
  podSelector:
    matchLabels: { app: order }
  policyTypes: [Ingress]
  ingress:
    - from: [podSelector: { matchLabels: { app: order } }]
      ports: [{ port: peers }, { port: service }, { port: admin }]
    - from:
        - podSelector: { matchLabels: { app: catalog } }
        - podSelector: { matchLabels: { app: frontend } }
      ports: [{ port: service }]
    # The dashboard (/ui) reads the admin ports of the replicas.
    - from: [podSelector: { matchLabels: { app: frontend } }]
      ports: [{ port: admin }]
    - from: [podSelector: { matchLabels: { app: toolbox } }]
      ports: [{ port: service }, { port: admin }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: catalog
spec:
  podSelector:
    matchLabels: { app: catalog }
  policyTypes: [Ingress]
  ingress:
    - from:
        # Only for commands such as 'bazaar status' in a replica's pod.
        - podSelector: { matchLabels: { app: order } }
        - podSelector: { matchLabels: { app: frontend } }
        - podSelector: { matchLabels: { app: toolbox } }
      ports: [{ port: service }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: frontend
spec:
  podSelector:
    matchLabels: { app: frontend }
  policyTypes: [Ingress]
  ingress:
    - from: [podSelector: {}]
      ports: [{ port: public }]
