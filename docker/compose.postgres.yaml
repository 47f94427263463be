# The example of compose.yaml, with PostgreSQL as the store. Build the image, and then, in this directory:
#
#   echo "POSTGRES_PASSWORD=$(openssl rand -hex 32)" >>.env
#   echo "STORE_PASSWORD=$(openssl rand -hex 32)" >>.env
#   docker compose -f compose.postgres.yaml up
name: oncegate-postgres
services:
  api:
    extends: { file: compose.yaml, service: api }
  oncegate:
    image: oncegate
    ports: ["8080:8080", "127.0.0.1:9180:9180"]
    environment:
      ONCEGATE_STORE: postgres://oncegate@postgres/oncegate
      ONCEGATE_STORE_PASSWORD: "${STORE_PASSWORD:?set it in docker/.env}"
    volumes: ["./config:/etc/oncegate:ro"]
    depends_on: [api, postgres]
    stop_grace_period: 30s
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
volumes:
  postgres:
