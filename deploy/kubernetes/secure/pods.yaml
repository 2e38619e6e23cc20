# Gives each pod its certificate and key.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: order
spec:
  template:
    spec:
      containers:
        - name: order
          env:
            - { name: BAZAAR_READY_URL, value: "https://localhost:16006" }
          # The pods of a set share one secret. Single files would hide the other keys, but are never updated.
          volumeMounts:
            - { name: tls, mountPath: /etc/bazaar-tls, readOnly: true }
      volumes:
        - name: tls
          secret: { secretName: order-tls, defaultMode: 0440 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: catalog
spec:
  template:
    spec:
      containers:
        - name: catalog
          env:
            - { name: BAZAAR_READY_URL, value: "https://localhost:8087" }
          volumeMounts:
            - { name: tls, mountPath: /etc/bazaar-tls, readOnly: true }
      volumes:
        - name: tls
          secret: { secretName: catalog-tls, defaultMode: 0440 }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: frontend
spec:
  template:
    spec:
      securityContext: { fsGroup: 10001 }
      containers:
        - name: frontend
          livenessProbe:
            httpGet: { scheme: HTTPS }
          readinessProbe:
            httpGet: { scheme: HTTPS }
          volumeMounts:
            - { name: tls, mountPath: /etc/bazaar-tls, readOnly: true }
      volumes:
        - name: tls
          secret: { secretName: frontend-tls, defaultMode: 0440 }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: toolbox
spec:
  template:
    spec:
      securityContext: { fsGroup: 10001 }
      containers:
        - name: toolbox
          env:
            - name: BAZAAR_TOKEN
              valueFrom: { secretKeyRef: { name: operator-token, key: operator.token } }
          volumeMounts:
            - { name: tls, mountPath: /etc/bazaar-tls, readOnly: true }
      volumes:
        - name: tls
          secret: { secretName: operator, defaultMode: 0440 }
