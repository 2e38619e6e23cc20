# The pod for operators: kubectl --namespace bazaar exec deployment/toolbox -- bazaar status
# It also creates the cluster when all replicas and the catalog are new, and changes nothing otherwise (ADR 0027).
# A Job could do that too, but Kubernetes rejects a new image or configuration for a Job.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: toolbox
spec:
  replicas: 1
  selector:
    matchLabels: { app: toolbox }
  template:
    metadata:
      labels: { app: toolbox }
    spec:
      # As PID 1, 'sleep' ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: toolbox
          image: stock-bazaar
          imagePullPolicy: IfNotPresent
          # Not in an init container, because operators need this pod most when the replicas are down.
          command: [sh, -c, "until bazaar init --unattended --wait-s 300; do sleep 5; done; exec sleep infinity"]
          envFrom: [configMapRef: { name: environment }]
          resources:
            requests: { cpu: 10m, memory: 32Mi }
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: cluster, mountPath: /etc/bazaar, readOnly: true }
            - { name: scratch, mountPath: /var/lib/bazaar }
      volumes:
        - name: scratch
          emptyDir: {}
        - name: cluster
          configMap: { name: cluster }
