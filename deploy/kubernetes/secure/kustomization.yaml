# TLS and tokens. Run ./create-secrets first. The replicas see each other's keys, every other container only its own,
# and ca.key stays on this machine.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [network.yaml]
secretGenerator:
  # These names stay the same, so the processes load changed files without a restart. A rolling restart would never
  # finish once the certificates have expired, because a renewed replica finds no quorum.
  - name: order-tls
    files:
      - secrets/ca.pem
      - secrets/replica-1.pem
      - secrets/replica-1.key
      - secrets/replica-2.pem
      - secrets/replica-2.key
      - secrets/replica-3.pem
      - secrets/replica-3.key
    options: { disableNameSuffixHash: true }
  - name: catalog-tls
    files: [secrets/ca.pem, own.pem=secrets/catalog.pem, own.key=secrets/catalog.key]
    options: { disableNameSuffixHash: true }
  - name: frontend-tls
    files: [secrets/ca.pem, own.pem=secrets/frontend.pem, own.key=secrets/frontend.key]
    options: { disableNameSuffixHash: true }
  - name: operator
    files: [secrets/ca.pem, own.pem=secrets/operator.pem, own.key=secrets/operator.key]
    options: { disableNameSuffixHash: true }
  - name: tokens
    files: [secrets/tokens.toml]
    options: { disableNameSuffixHash: true }
  # This one becomes an environment variable, so a change must restart the toolbox.
  - name: operator-token
    files: [secrets/operator.token]
configMapGenerator:
  # Replaces BAZAAR_INSECURE, so that no process can start without TLS.
  - name: environment
    behavior: replace
    literals:
      - BAZAAR_URL=https://bazaar
      - BAZAAR_TLS_CA=/etc/bazaar-tls/ca.pem
      - BAZAAR_TLS_CERTIFICATE=/etc/bazaar-tls/own.pem
      - BAZAAR_TLS_KEY=/etc/bazaar-tls/own.key
      - BAZAAR_TOKENS=/etc/bazaar-tokens/tokens.toml
patches:
  - path: pods.yaml
  # These must follow the variable that they use.
  - target: { kind: StatefulSet, name: order }
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: { name: BAZAAR_TLS_CERTIFICATE, value: /etc/bazaar-tls/replica-$(BAZAAR_ORDER_ID).pem }
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: { name: BAZAAR_TLS_KEY, value: /etc/bazaar-tls/replica-$(BAZAAR_ORDER_ID).key }
  - target: { kind: Service, name: bazaar }
    patch: |
      - { op: replace, path: /spec/ports/0/port, value: 443 }
  - target: { kind: StatefulSet|Deployment, name: order|catalog|frontend|toolbox }
    patch: |
      - op: add
        path: /spec/template/spec/volumes/-
        value: { name: tokens, secret: { secretName: tokens } }
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: { name: tokens, mountPath: /etc/bazaar-tokens, readOnly: true }
  # Internal listeners require a client certificate, which the kubelet's HTTP probes cannot present.
  - target: { kind: StatefulSet, name: order|catalog }
    patch: |
      - { op: remove, path: /spec/template/spec/containers/0/startupProbe/httpGet }
      - { op: remove, path: /spec/template/spec/containers/0/livenessProbe/httpGet }
      - { op: remove, path: /spec/template/spec/containers/0/readinessProbe/httpGet }
      - { op: add, path: /spec/template/spec/containers/0/startupProbe/exec, value: { command: [bazaar, ready, --live] } }
      - { op: add, path: /spec/template/spec/containers/0/livenessProbe/exec, value: { command: [bazaar, ready, --live] } }
      - { op: add, path: /spec/template/spec/containers/0/readinessProbe/exec, value: { command: [bazaar, ready] } }
