# An example payments API with oncegate as its sidecar and Redis as the store. From this directory:
#
#   docker compose up --build
#   curl -i http://localhost:8080/api/payments -H 'Authorization: Bearer demo' \
#       -H 'Idempotency-Key: 8e03978e-40d5-43e8-bc93-6894a57f9324' -d '{"amount": 4200}'
#
# Send the request twice. The second response has `Idempotent-Replayed: true`, and
# `curl http://localhost:8080/api/payments` lists one payment.
#
# The web console is at http://localhost:9180/. Print its token with `docker compose exec oncegate oncegate token`.
#
# Run `docker compose up -d` after the Docker daemon restarts. The daemon ignores dependency order, so services that
# use the network of `pod` may fail to start.
name: oncegate

services:
  # Owns the network namespace that the API and oncegate share, like the pause container of a Kubernetes pod. Either
  # service can then restart without disconnecting the other. Only oncegate's ports are published.
  pod:
    image: python:3.13-slim-bookworm
    command: ["sleep", "infinity"]
    init: true
    user: "65534:65534"
    ports:
      - "${ONCEGATE_PORT:-8080}:8080"
      # The admin API and the web console, for this machine only.
      - "127.0.0.1:${ONCEGATE_ADMIN_PORT:-9180}:9180"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped

  # The unmodified API. It listens on loopback only, so clients cannot bypass oncegate.
  api:
    image: python:3.13-slim-bookworm
    command: ["python3", "/srv/legacy_api.py"]
    init: true
    network_mode: "service:pod"
    environment:
      HOST: 127.0.0.1
      PORT: "9000"
      LEDGER: /ledger/payments.jsonl
    volumes:
      - ./legacy_api.py:/srv/legacy_api.py:ro
      - ledger:/ledger
    healthcheck:
      test: ["CMD", "python3", "-c", "import socket; socket.create_connection(('127.0.0.1', 9000), 1)"]
      interval: 5s
      timeout: 3s
      retries: 5
    restart: unless-stopped

  # The routes are in ./config/oncegate.toml. The variables below override that file, unless they are empty.
  oncegate:
    image: oncegate
    build:
      context: ..
      args:
        ONCEGATE_COMMIT: "${ONCEGATE_COMMIT:-unknown}"
    network_mode: "service:pod"
    environment:
      # Load balancers whose X-Forwarded-* headers are kept, separated by commas.
      ONCEGATE_TRUSTED_PROXIES: ""
      ONCEGATE_UPSTREAM: http://127.0.0.1:9000
      ONCEGATE_HEALTH_URI: /health
      ONCEGATE_STORE: redis://redis:6379/0
      # Unless you set a token, oncegate generates one in its volume on its first start.
      ONCEGATE_ADMIN_TOKEN: "${ONCEGATE_ADMIN_TOKEN:-}"
    volumes:
      # A mount of the file itself would not show edits that replace it.
      - ./config:/etc/oncegate:ro
      - state:/var/lib/oncegate
    depends_on:
      api:
        condition: service_healthy
      redis:
        condition: service_healthy
    healthcheck:
      test: ["CMD", "oncegate", "healthcheck", "--ready"]
      interval: 5s
      timeout: 3s
      retries: 3
      start_period: 5s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Must exceed server.shutdown_grace (25s).
    stop_grace_period: 30s
    restart: unless-stopped

  # A lost record lets a retry execute again, so Redis syncs every write before replying and never evicts.
  redis:
    image: redis:7.2-bookworm
    command:
      - redis-server
      - --appendonly
      - "yes"
      - --appendfsync
      - always
      # This holds about 60,000 payments. See "Sizing" in docs/guides/redis.md.
      - --maxmemory
      - 256mb
      - --maxmemory-policy
      - noeviction
      # Redis is reachable only from this project's network. Add a password if you share the network.
      - --protected-mode
      - "no"
    volumes:
      - redis:/data
    healthcheck:
      test: ["CMD", "redis-cli", "ping"]
      interval: 5s
      timeout: 3s
      retries: 5
    restart: unless-stopped

volumes:
  ledger: {}
  redis: {}
  state: {}
