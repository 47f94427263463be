# The example of compose.yaml, with PostgreSQL as the store. In this directory:
#
#   touch .env && chmod 600 .env
#   grep -q ^POSTGRES_PASSWORD= .env || echo "POSTGRES_PASSWORD=$(openssl rand -hex 32)" >>.env
#   grep -q ^STORE_PASSWORD= .env || echo "STORE_PASSWORD=$(openssl rand -hex 32)" >>.env
#   grep -q ^ENCRYPTION_KEY= .env || echo "ENCRYPTION_KEY=$(openssl rand -base64 32)" >>.env
#   grep -q ^HASH_KEY= .env || echo "HASH_KEY=$(openssl rand -base64 32)" >>.env
#   docker compose -f compose.postgres.yaml up
#
# Back up .env. With other keys, retries would pay again.
name: oncegate-postgres
services:
  api:
    extends: { file: compose.yaml, service: api }
  oncegate:
    build: ..
    image: oncegate
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:9180:9180"]
    environment:
      ONCEGATE_STORE: postgres://oncegate@postgres/oncegate
      ONCEGATE_STORE_PASSWORD: "${STORE_PASSWORD:?set it in docker/.env}"
      ONCEGATE_ENCRYPTION_KEY: "${ENCRYPTION_KEY:?set it in docker/.env}"
      ONCEGATE_HASH_KEY: "${HASH_KEY:?set it in docker/.env}"
    volumes: ["./config:/etc/oncegate:ro", "token:/var/lib/oncegate"]
    networks: [api, store]
    depends_on: [api, postgres]
    init: true
    stop_grace_period: 30s
  # The default settings are durable. oncegate creates its schema on its first start.
  postgres:
    # A later major version cannot open the records in an existing volume without pg_upgrade.
    image: postgres:18-bookworm
    environment:
      # The superuser's password, which oncegate does not get.
      POSTGRES_PASSWORD: "${POSTGRES_PASSWORD:?set it in docker/.env}"
      STORE_PASSWORD: "${STORE_PASSWORD:?set it in docker/.env}"
    volumes:
      - ../config/postgresql/create-role.sql:/docker-entrypoint-initdb.d/oncegate.sql:ro
      - postgres:/var/lib/postgresql
    networks: [store]
networks:                     # Add no other service to these two.
  api:
  store: { internal: true }
volumes:
  postgres:
  token:
