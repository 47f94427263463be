# Settings for production, on top of compose.yaml. Follow docs/guides/docker.md before the first start.

# Another name gives it new volumes. oncegate would refuse the trial's store, which was written without keys.
name: oncegate-production

x-service: &service
  restart: unless-stopped
  logging:
    driver: json-file
    options: { max-size: 20m, max-file: "5" }

services:
  api: *service
  oncegate:
    <<: *service
    environment:
      ONCEGATE_STORE_PASSWORD: "${ONCEGATE_STORE_PASSWORD:?set it in docker/.env}"
      ONCEGATE_ENCRYPTION_KEY: "${ONCEGATE_ENCRYPTION_KEY:?set it in docker/.env}"
      ONCEGATE_HASH_KEY: "${ONCEGATE_HASH_KEY:?set it in docker/.env}"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
  redis:
    <<: *service
    # This replaces the whole command of compose.yaml, so it repeats the options that make Redis durable.
    command: >-
      redis-server --appendonly yes --appendfsync always --save "" --maxmemory 1gb
      --requirepass "${ONCEGATE_STORE_PASSWORD:?set it in docker/.env}"
    environment:
      # With this, `docker compose exec redis redis-cli` logs in.
      REDISCLI_AUTH: "${ONCEGATE_STORE_PASSWORD:?set it in docker/.env}"
