# The three order replicas. The pod order-1 runs replica 1, and so on (Kubernetes 1.28 or newer).
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: order
spec:
  # Three replicas tolerate the loss of one.
  maxUnavailable: 1
  selector:
    matchLabels: { app: order }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: order
spec:
  serviceName: order
  replicas: 3
  ordinals: { start: 1 }
  # Start all at once: one replica alone never becomes ready.
  podManagementPolicy: Parallel
  # An upgrade still restarts one pod at a time, and waits until it is ready.
  updateStrategy: { type: RollingUpdate }
  # Keep the data when the set is deleted. A replica whose claim is deleted by hand starts without a vote.
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  selector:
    matchLabels: { app: order }
  template:
    metadata:
      labels: { app: order }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Enough to finish in-flight requests and transfer leadership.
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          # Two replicas on one node would fail together, and the majority with them.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: order }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: order }
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: order
          image: stock-bazaar
          imagePullPolicy: IfNotPresent
          # The same command at every start. A replica with an empty volume waits without a vote (ADR 0010).
          command: [bazaar-order-raft]
          envFrom: [configMapRef: { name: environment }]
          env:
            - name: BAZAAR_ORDER_ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - { name: BAZAAR_ORDER_SERVICE, value: "[::]:16006" }
            - { name: BAZAAR_ORDER_PEERS, value: "[::]:16016" }
            - { name: BAZAAR_ORDER_ADMIN, value: "[::]:16026" }
            - { name: BAZAAR_LOG_FORMAT, value: json }
            # For 'bazaar recover', because only the volume is writable.
            - { name: TMPDIR, value: /var/lib/bazaar }
          ports:
            - { name: service, containerPort: 16006 }
            - { name: peers, containerPort: 16016 }
            - { name: admin, containerPort: 16026 }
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
            requests: { cpu: 500m, memory: 512Mi }
            limits: { memory: 2Gi }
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
          # Some providers tie a volume's speed to its size. See "Disks" in docs/guides/deploy.md before you ask for less.
          requests: { storage: 128Gi }
