# Creates the cluster when all three replicas are new. It can run again without changing anything (docs/adr/0010).
apiVersion: batch/v1
kind: Job
metadata:
  name: init
spec:
  backoffLimit: 10
  # Kubernetes does not allow changes to a job, so remove it in time for the next version.
  ttlSecondsAfterFinished: 60
  template:
    metadata:
      labels: { app: init }
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: init
          image: stock-bazaar
          imagePullPolicy: IfNotPresent
          command: [bazaar, init, --wait-s, "300"]
          resources:
            requests: { cpu: 10m, memory: 32Mi }
            limits: { memory: 128Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: cluster, mountPath: /etc/bazaar, readOnly: true }
      volumes:
        - name: cluster
          configMap: { name: cluster }
