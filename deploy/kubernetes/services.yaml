# One service for each replica and for the catalog. Its address stays the same when the pod is replaced. A pod's own DNS
# name would not do: caches keep its old address for 30 seconds, and the new pod would be unreachable for that long.
# The services include pods that are not ready, because replicas become ready only after they have found each other.
apiVersion: v1
kind: Service
metadata:
  name: order-1
spec:
  publishNotReadyAddresses: true
  selector: { statefulset.kubernetes.io/pod-name: order-1 }
  ports:
    - { name: service, port: 16006 }
    - { name: peers, port: 16016 }
    - { name: admin, port: 16026 }
---
apiVersion: v1
kind: Service
metadata:
  name: order-2
spec:
  publishNotReadyAddresses: true
  selector: { statefulset.kubernetes.io/pod-name: order-2 }
  ports:
    - { name: service, port: 16006 }
    - { name: peers, port: 16016 }
    - { name: admin, port: 16026 }
---
apiVersion: v1
kind: Service
metadata:
  name: order-3
spec:
  publishNotReadyAddresses: true
  selector: { statefulset.kubernetes.io/pod-name: order-3 }
  ports:
    - { name: service, port: 16006 }
    - { name: peers, port: 16016 }
    - { name: admin, port: 16026 }
---
apiVersion: v1
kind: Service
metadata:
  name: catalog-0
spec:
  publishNotReadyAddresses: true
  selector: { statefulset.kubernetes.io/pod-name: catalog-0 }
  ports:
    - { name: service, port: 8087 }
---
# Each StatefulSet also needs a headless service.
apiVersion: v1
kind: Service
metadata:
  name: order
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: order }
  ports:
    - { name: service, port: 16006 }
    - { name: peers, port: 16016 }
    - { name: admin, port: 16026 }
---
apiVersion: v1
kind: Service
metadata:
  name: catalog
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: catalog }
  ports:
    - { name: service, port: 8087 }
