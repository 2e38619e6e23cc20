# The frontends. They are independent of each other, so any number works.
apiVersion: v1
kind: Service
metadata:
  name: bazaar
spec:
  # The port for clients. Make it reachable from outside only with the component 'secure', which requires tokens.
  type: ClusterIP
  selector: { app: frontend }
  ports:
    - { name: public, port: 80, targetPort: public }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: frontend
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: frontend }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: frontend
spec:
  replicas: 2
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  selector:
    matchLabels: { app: frontend }
  template:
    metadata:
      labels: { app: frontend }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: frontend }
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: frontend
          image: stock-bazaar
          imagePullPolicy: IfNotPresent
          command: [bazaar-frontend]
          envFrom: [configMapRef: { name: environment }]
          env:
            - { name: BAZAAR_LOG_FORMAT, value: json }
          ports:
            - { name: public, containerPort: 8080 }
            - { name: admin, containerPort: 8082 }
          livenessProbe:
            httpGet: { path: /livez, port: public }
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 6
          readinessProbe:
            # Takes a pod out of the service while it is cut off from the leader, but not while the whole cluster is down.
            # It must never be the liveness probe, because a restart does not heal a partition.
            httpGet: { path: /readyz, port: public }
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            preStop:
              # Lets the service stop sending new connections here before the listener closes.
              exec: { command: [sleep, "3"] }
          resources:
            requests: { cpu: 250m, memory: 64Mi }
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: cluster, mountPath: /etc/bazaar, readOnly: true }
      volumes:
        - name: cluster
          configMap: { name: cluster }
