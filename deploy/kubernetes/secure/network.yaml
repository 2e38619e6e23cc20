# Who else may connect, now that the ports require a token or a certificate.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: clients
spec:
  podSelector:
    matchLabels: { app: frontend }
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: public }]
---
# To let Prometheus collect metrics, label its namespace: kubectl label namespace monitoring bazaar-monitoring=true
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: monitoring
spec:
  podSelector: {}
  policyTypes: [Ingress]
  ingress:
    - from: [namespaceSelector: { matchLabels: { bazaar-monitoring: "true" } }]
      ports: [{ port: 8082 }, { port: 8087 }, { port: 16026 }]
