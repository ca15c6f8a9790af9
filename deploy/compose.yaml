# Three regions on one machine, each with a node and a Redis of its own, and Prometheus and Grafana.
# It is for trying things out: all regions share one machine, and Grafana needs no password.
#
#   docker build -f deploy/Dockerfile -t tidegate .
#   docker compose -f deploy/compose.yaml up -d --wait

name: tidegate

# Settings shared by all three nodes.
x-node: &node
  image: tidegate
  pull_policy: never # built locally
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  # Compose only reports health. The image defines no health check, because nodes are not ready while Redis is down, and
  # Docker Swarm would replace them all at once.
  healthcheck: { test: ["CMD", "tidegate", "ready"], interval: 10s, timeout: 3s, start_period: 5s }
  stop_grace_period: 30s # longer than `listen.drain`, the 10 s for current requests, and 5 s to hand over counts
  depends_on: &after-secrets
    make-secrets:
      condition: service_completed_successfully

# Each node extends these with its region and its own state volume.
x-environment: &environment
  STATE_DIRECTORY: /var/lib/tidegate
x-volumes:
  # Mount the directory rather than individual files, so that nodes see files that an editor has replaced.
  - &settings ./compose/node:/etc/tidegate:ro
  - &secrets secrets:/secrets:ro

# Persist the counts in an append-only file in /data. Setting `maxmemory` lets an alert fire before Redis is full.
x-redis: &redis
  image: redis:8.8
  command: ["--appendonly", "yes", "--maxmemory", "256mb"]
  depends_on: *after-secrets # otherwise that job could take a new cluster's first files for usage

services:
  eu:
    <<: *node
    environment: { <<: *environment, REGION: eu }
    volumes: [*settings, *secrets, "state-eu:/var/lib/tidegate"]
    networks: { eu: {}, wan: { aliases: [eu.wan] } }
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:9080:9090"] # checks, and the console
  us:
    <<: *node
    environment: { <<: *environment, REGION: us }
    volumes: [*settings, *secrets, "state-us:/var/lib/tidegate"]
    networks: { us: {}, wan: { aliases: [us.wan] } }
    ports: ["127.0.0.1:8081:8080", "127.0.0.1:9081:9090"]
  ap:
    <<: *node
    environment: { <<: *environment, REGION: ap }
    volumes: [*settings, *secrets, "state-ap:/var/lib/tidegate"]
    networks: { ap: {}, wan: { aliases: [ap.wan] } }
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:9082:9090"]

  redis-eu:
    <<: *redis
    networks: [eu]
    volumes: ["redis-eu:/data"]
  redis-us:
    <<: *redis
    networks: [us]
    volumes: ["redis-us:/data"]
  redis-ap:
    <<: *redis
    networks: [ap]
    volumes: ["redis-ap:/data"]

  # A one-off job that generates the secrets. The node image has no shell, so this uses another image.
  make-secrets:
    image: redis:8.8
    entrypoint: ["sh", "/make-secrets"]
    network_mode: none
    volumes:
      - ./compose/make-secrets:/make-secrets:ro
      - secrets:/secrets
      # It does not replace a missing secret or key while any of these has data.
      - state-eu:/usage/state-eu:ro
      - state-us:/usage/state-us:ro
      - state-ap:/usage/state-ap:ro
      - redis-eu:/usage/redis-eu:ro
      - redis-us:/usage/redis-us:ro
      - redis-ap:/usage/redis-ap:ro

  prometheus:
    image: prom/prometheus:v3.15.0
    networks: [wan]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./compose/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/alerts.yaml:/etc/prometheus/alerts.yaml:ro
  grafana:
    image: grafana/grafana:13.2.3
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Admin
    networks: [wan]
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./compose/grafana/datasources.yaml:/etc/grafana/provisioning/datasources/tidegate.yaml:ro
      - ./compose/grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/tidegate.yaml:ro
      - ./helm/tidegate/dashboard.json:/var/lib/grafana/dashboards/tidegate.json:ro

# Each region has a network for its node and Redis. Nodes reach each other over `wan` using aliases that exist only
# there, since plain `eu` may resolve to the node's regional address.
networks:
  wan:
  eu:
  us:
  ap:

# These survive `docker compose down`, unless you add `--volumes`.
volumes:
  secrets:
  state-eu:
  state-us:
  state-ap:
  redis-eu:
  redis-us:
  redis-ap:
