# The whole cluster on one machine: docker compose up --build --detach. Settings are in .env; see docs/guides/deploy.md.
name: stock-bazaar

x-process: &process
  # The service 'folders' builds it. Several builds of one name can collide.
  image: stock-bazaar
  pull_policy: never
  restart: unless-stopped
  # Enough to finish open requests and hand over the leadership.
  stop_grace_period: 20s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [inside]
  logging: &logging
    driver: local
    options: { max-size: 10m, max-file: "3" }

x-environment: &environment
  # Plain HTTP is safe here: the network 'inside' is private. For TLS, see docs/guides/security.md.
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
  depends_on: { folders: { condition: service_completed_successfully } }
  healthcheck:
    test: [CMD, bazaar, ready, "http://127.0.0.1:16006"]
    interval: ${BAZAAR_PROBE_INTERVAL:-5s}
    timeout: 3s
    start_period: 30s

services:
  # Creates the data directories for the user of the processes; Docker would create them for root.
  folders:
    image: stock-bazaar
    build: .
    user: root
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    command: [install, --directory, --owner=bazaar, --group=bazaar, --mode=0700,
      /data/order-1, /data/order-2, /data/order-3, /data/operator, /catalog]
    volumes:
      - ${BAZAAR_DATA:-./data/compose}:/data
      - catalog:/catalog
    logging: *logging

  order-1:
    <<: *order
    environment: { <<: *order-environment, BAZAAR_ORDER_ID: "1" }
    volumes:
      - ./deploy/compose/cluster.toml:/etc/bazaar/cluster.toml:ro
      - ${BAZAAR_DATA:-./data/compose}/order-1:/var/lib/bazaar

  order-2:
    <<: *order
    environment: { <<: *order-environment, BAZAAR_ORDER_ID: "2" }
    volumes:
      - ./deploy/compose/cluster.toml:/etc/bazaar/cluster.toml:ro
      - ${BAZAAR_DATA:-./data/compose}/order-2:/var/lib/bazaar

  order-3:
    <<: *order
    environment: { <<: *order-environment, BAZAAR_ORDER_ID: "3" }
    volumes:
      - ./deploy/compose/cluster.toml:/etc/bazaar/cluster.toml:ro
      - ${BAZAAR_DATA:-./data/compose}/order-3:/var/lib/bazaar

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
    volumes:
      - ./deploy/compose/cluster.toml:/etc/bazaar/cluster.toml:ro

  catalog:
    <<: *process
    command: [bazaar-catalog]
    depends_on: { folders: { condition: service_completed_successfully } }
    environment: { <<: *environment, BAZAAR_CATALOG_SERVICE: "0.0.0.0:8087" }
    volumes:
      - ./deploy/compose/cluster.toml:/etc/bazaar/cluster.toml:ro
      - ./config/stocks.toml:/etc/bazaar/stocks.toml:ro
      - catalog:/var/lib/bazaar:nocopy
    healthcheck:
      test: [CMD, bazaar, ready, "http://127.0.0.1:8087"]
      interval: ${BAZAAR_PROBE_INTERVAL:-5s}
      timeout: 3s
      start_period: 30s

  frontend:
    <<: *process
    command: [bazaar-frontend]
    networks: [inside, outside]
    ports:
      - ${BAZAAR_PUBLISHED_ADDRESS:-127.0.0.1}:${BAZAAR_PUBLISHED_PORT:-8080}:8080
    environment:
      <<: *environment
      BAZAAR_FRONTEND_CACHE_SIZE: "${BAZAAR_FRONTEND_CACHE_SIZE:-20000}"
      BAZAAR_FRONTEND_HEALTH_CHECK_INTERVAL_MS: "${BAZAAR_FRONTEND_HEALTH_CHECK_INTERVAL_MS:-500}"
    depends_on:
      init: { condition: service_completed_successfully }
      catalog: { condition: service_started }
    volumes:
      - ./deploy/compose/cluster.toml:/etc/bazaar/cluster.toml:ro
    healthcheck:
      test: [CMD, bazaar, ready, "http://127.0.0.1:8080"]
      interval: ${BAZAAR_PROBE_INTERVAL:-5s}
      timeout: 3s
      start_period: 30s

  # For commands that write files: docker compose run --rm operator bazaar backup backups --keep 7
  operator:
    <<: *process
    profiles: [tools]
    restart: "no"
    command: [bazaar, status]
    environment: *environment
    depends_on: { folders: { condition: service_completed_successfully } }
    volumes:
      - ./deploy/compose/cluster.toml:/etc/bazaar/cluster.toml:ro
      - ${BAZAAR_DATA:-./data/compose}/operator:/var/lib/bazaar

volumes:
  # Kept apart from the replicas' folders. If those are missing, the catalog still remembers the cluster, and no empty one
  # takes its place. To start afresh on purpose: docker compose down --volumes
  catalog: {}

networks:
  # No connections to or from other networks.
  inside: { internal: true }
  outside: {}
