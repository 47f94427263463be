# An example payments API with oncegate as its sidecar and PostgreSQL as the store. From this directory:
#
#   echo "POSTGRES_PASSWORD=$(openssl rand -hex 32)" >>.env
#   echo "STORE_PASSWORD=$(openssl rand -hex 32)" >>.env
#   docker compose -f compose.postgres.yaml up --build
#
# Apart from the store, this is the same as compose.yaml, which explains the services and how to try them.
name: oncegate-postgres

services:
  pod:
    extends: { file: compose.yaml, service: pod }

  # Some versions of Compose cannot extend a service that uses another's network.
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

  oncegate:
    image: oncegate
    build:
      context: ..
    network_mode: "service:pod"
    environment:
      # Load balancers whose X-Forwarded-* headers are kept, separated by commas.
      ONCEGATE_TRUSTED_PROXIES: ""
      ONCEGATE_UPSTREAM: http://127.0.0.1:9000
      ONCEGATE_HEALTH_URI: /health
      ONCEGATE_STORE: postgres://oncegate@postgres/oncegate
      ONCEGATE_STORE_PASSWORD: "${STORE_PASSWORD:?set it in docker/.env}"
      ONCEGATE_ADMIN_TOKEN: "${ONCEGATE_ADMIN_TOKEN:-}"
    volumes:
      # A mount of the file itself would not show edits that replace it.
      - ./config:/etc/oncegate:ro
      - state:/var/lib/oncegate
    depends_on:
      api:
        condition: service_healthy
      postgres:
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

  # The default settings are durable. oncegate creates its schema on its first start.
  postgres:
    image: postgres:18-bookworm
    environment:
      # The superuser's password, which oncegate does not get.
      POSTGRES_PASSWORD: "${POSTGRES_PASSWORD:?set it in docker/.env}"
      STORE_PASSWORD: "${STORE_PASSWORD:?set it in docker/.env}"
    volumes:
      - ./create-role.sql:/docker-entrypoint-initdb.d/oncegate.sql:ro
      - postgres:/var/lib/postgresql
    healthcheck:
      # Over TCP, because the temporary server that initializes the database listens only on its socket.
      test: ["CMD", "pg_isready", "--host=127.0.0.1", "--username=oncegate"]
      interval: 5s
      timeout: 3s
      retries: 5
      start_period: 60s
    restart: unless-stopped

volumes:
  ledger: {}
  postgres: {}
  state: {}
