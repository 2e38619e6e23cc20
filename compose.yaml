# The whole cluster on your own machine, without TLS and tokens: docker compose up --detach
# Settings are in deploy/compose/cluster.toml; see docs/guides/deploy.md.
#
# No container mounts a file of the checkout. The containers run as a different user, so they might not be able to read
# it, and you could not delete what they write.
name: stock-bazaar

x-process: &process
  # If the image cannot be pulled, the service 'catalog' builds it. Several builds of one name can collide.
  # A release pushes the image to the registry that this name begins with; see "Release" in CONTRIBUTING.md.
  image: stock-bazaar:0.1.0
  pull_policy: never # until a registry has the image
  restart: unless-stopped
  # Enough to finish in-flight requests and transfer leadership.
  stop_grace_period: 20s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [inside]
  logging:
    driver: local
    options: { max-size: 10m, max-file: "3" }

x-environment: &environment
  # The image has deploy/compose/cluster.toml under this name.
  BAZAAR_CONFIG: /etc/bazaar/compose.toml
  # Plain HTTP is safe here: the network 'inside' is private.
  BAZAAR_INSECURE: "true"
  # For commands such as: docker compose exec frontend bazaar status
  BAZAAR_URL: http://frontend:8080

x-order-environment: &order-environment
  <<: *environment
  # Where a replica listens. The others reach it at the address in cluster.toml.
  BAZAAR_ORDER_SERVICE: 0.0.0.0:16006
  BAZAAR_ORDER_PEERS: 0.0.0.0:16016
  BAZAAR_ORDER_ADMIN: 0.0.0.0:16026

x-order: &order
  <<: *process
  # The same command at every start. A replica with an empty data directory waits without a vote until it is added.
  command: [bazaar-order-raft]
  healthcheck:
    test: [CMD, bazaar, ready, "http://127.0.0.1:16006"]
    interval: 5s
    timeout: 3s
    start_period: 30s

services:
  order-1:
    <<: *order
    environment: { <<: *order-environment, BAZAAR_ORDER_ID: "1" }
    volumes: ["order-1:/var/lib/bazaar"]

  order-2:
    <<: *order
    environment: { <<: *order-environment, BAZAAR_ORDER_ID: "2" }
    volumes: ["order-2:/var/lib/bazaar"]

  order-3:
    <<: *order
    environment: { <<: *order-environment, BAZAAR_ORDER_ID: "3" }
    volumes: ["order-3:/var/lib/bazaar"]

  # Creates the cluster at the first start, and changes nothing at later ones (ADR 0010).
  init:
    <<: *process
    restart: on-failure:3
    command: [bazaar, init, --unattended, --wait-s, "60"]
    environment: *environment
    depends_on:
      order-1: { condition: service_started }
      order-2: { condition: service_started }
      order-3: { condition: service_started }
      catalog: { condition: service_started }

  catalog:
    <<: *process
    build: .
    command: [bazaar-catalog]
    environment: { <<: *environment, BAZAAR_CATALOG_SERVICE: "0.0.0.0:8087" }
    volumes: ["catalog:/var/lib/bazaar"]
    healthcheck:
      test: [CMD, bazaar, ready, "http://127.0.0.1:8087"]
      interval: 5s
      timeout: 3s
      start_period: 30s

  frontend:
    <<: *process
    command: [bazaar-frontend]
    networks: [inside, outside]
    ports:
      # Only for this machine. There are no tokens, so whoever reaches this port can read and trade everything.
      - 127.0.0.1:${BAZAAR_PUBLISHED_PORT:-8080}:8080
    environment:
      <<: *environment
      BAZAAR_FRONTEND_CACHE_SIZE: "${BAZAAR_FRONTEND_CACHE_SIZE:-20000}"
      BAZAAR_FRONTEND_HEALTH_CHECK_INTERVAL_MS: "${BAZAAR_FRONTEND_HEALTH_CHECK_INTERVAL_MS:-500}"
    depends_on:
      init: { condition: service_completed_successfully }
      catalog: { condition: service_started }
    healthcheck:
      test: [CMD, bazaar, ready, "http://127.0.0.1:8080"]
      interval: 5s
      timeout: 3s
      start_period: 30s

  # For commands that need no frontend, and for changes to the volumes: docker compose run --rm operator COMMAND
  # Its working directory is read-only, so that a backup cannot end up in a place that is deleted with the cluster.
  operator:
    <<: *process
    profiles: [tools]
    restart: "no"
    command: [bazaar, status]
    environment: *environment
    volumes:
      - order-1:/data/order-1
      - order-2:/data/order-2
      - order-3:/data/order-3
      # While this container exists, Docker deletes none of its volumes. So the orders never remain without the catalog.
      - catalog:/data/catalog
      # Room for a recovery. It is deleted with the container.
      - /var/tmp

# 'docker compose down' keeps these. 'docker compose down --volumes' deletes them all, with every order, and the next start
# creates a new cluster. If only the replicas' volumes are missing, the catalog remembers their cluster and prevents that.
volumes:
  order-1: {}
  order-2: {}
  order-3: {}
  catalog: {}

networks:
  # No connections to or from other networks.
  inside: { internal: true }
  outside: {}
