# oncegate and its Redis, to include in your Compose project. Follow oncegate's docs/guides/docker.md.
# Use Compose 2.29.7 or later. An older version can replace your API while oncegate still sends it payments.
services:
  oncegate:
    image: oncegate
    pull_policy: never        # Compose would otherwise look for this name on Docker Hub.
    depends_on:               # With `restart`, `up` stops oncegate before it replaces one of these services.
      api: { condition: service_started, restart: true }   # Put in the name of your API's service.
      oncegate-redis: { condition: service_started, restart: true }
    ports:
      - 127.0.0.1:9180:9180   # The console and the metrics. Keep this port private.
      - 127.0.0.1:8080:8080   # The port for clients. Without a proxy, put your API's former port here, as in 80:8080.
    environment:
      # These are Docker's networks. If you publish the port for clients beyond 127.0.0.1, list only your load balancer
      # or delete this variable. Otherwise, clients could forge the headers that oncegate trusts.
      ONCEGATE_TRUSTED_PROXIES: 172.16.0.0/12,192.168.0.0/16
      ONCEGATE_LISTEN: 0.0.0.0:8080
      # To use a store elsewhere, delete the next two variables, and `oncegate-redis` as a service and in `depends_on`.
      ONCEGATE_STORE: redis://oncegate-redis:6379/0
      ONCEGATE_STORE_PASSWORD: "${ONCEGATE_STORE_PASSWORD:?set it in oncegate/.env}"
    volumes:
      # An editor may replace oncegate.toml, and a mount of that file alone would keep the old content.
      - ./config:/etc/oncegate:ro
      - oncegate-token:/var/lib/oncegate
    networks: [oncegate-api, oncegate-clients, oncegate-store]
    stop_grace_period: 30s    # Running payments can finish.
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    logging: &logging
      driver: json-file
      options: { max-size: 20m, max-file: "5" }

  oncegate-redis:
    image: redis:7.2-bookworm
    # Redis saves every write. Snapshots are off, because a failed snapshot blocks new payments.
    command: >-
      redis-server --appendonly yes --appendfsync always --save "" --maxmemory 1gb
      --requirepass "${ONCEGATE_STORE_PASSWORD}"
    environment:
      # With this, `docker compose exec oncegate-redis redis-cli` logs in.
      REDISCLI_AUTH: "${ONCEGATE_STORE_PASSWORD}"
    volumes: ["oncegate-redis:/data"]
    networks: [oncegate-store]
    restart: unless-stopped
    logging: *logging

networks:
  oncegate-api:               # Only your API joins this network.
  oncegate-clients:           # Your proxy joins this network, and oncegate trusts its forwarding headers.
  oncegate-store: { internal: true }

volumes:
  oncegate-redis:             # The records. If you delete this volume, retries pay again.
  oncegate-token:
