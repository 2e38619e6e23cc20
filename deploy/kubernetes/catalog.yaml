# The catalog. A cluster has exactly one. While it is down, trades continue and the leader serves lookups.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: catalog
spec:
  serviceName: catalog
  replicas: 1
  # The default policy never replaces a pod that is not ready, so it would keep a mistyped tag after its correction.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  selector:
    matchLabels: { app: catalog }
  template:
    metadata:
      labels: { app: catalog }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: catalog
          image: stock-bazaar
          imagePullPolicy: IfNotPresent
          command: [bazaar-catalog]
          envFrom: [configMapRef: { name: environment }]
          env:
            - { name: BAZAAR_CATALOG_SERVICE, value: "[::]:8087" }
            - { name: BAZAAR_LOG_FORMAT, value: json }
          ports:
            - { name: service, containerPort: 8087 }
          livenessProbe:
            httpGet: { path: /livez, port: service }
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: service }
            periodSeconds: 2
            timeoutSeconds: 2
          startupProbe:
            # Opening a large data directory takes time.
            httpGet: { path: /livez, port: service }
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 150
          resources:
            requests: { cpu: 250m, memory: 256Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: cluster, mountPath: /etc/bazaar, readOnly: true }
            - { name: data, mountPath: /var/lib/bazaar }
      volumes:
        - name: cluster
          configMap: { name: cluster }
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 5Gi }
