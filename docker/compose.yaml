# An example. For your own API, start with `oncegate init --compose`, as in docs/guides/docker.md.
name: oncegate
services:
  api:                        # It publishes no port, so requests must pass through oncegate.
    image: python:3.15-slim-trixie
    command: python3 /srv/legacy_api.py
    init: true
    environment: [HOST=0.0.0.0]
    volumes: ["./legacy_api.py:/srv/legacy_api.py:ro"]
    networks: [default, api]
  oncegate:
    build: ..
    image: oncegate
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:9180:9180"]
    environment: ["ONCEGATE_STORE=redis://redis:6379/0"]
    volumes: ["./config:/etc/oncegate:ro", "token:/var/lib/oncegate"]
    networks: [api, store]
    depends_on: [api, redis]
    init: true
    stop_grace_period: 30s    # Running payments can finish.
  redis:                      # Snapshots are off, because a failed one blocks new keys.
    # 7.2 is the last series under the BSD licence. Later ones work too.
    image: redis:7.2-bookworm
    command: redis-server --appendonly yes --appendfsync always --save "" --maxmemory 256mb --protected-mode no
    volumes: ["redis:/data"]
    networks: [store]
networks:                     # Add no other service to these two.
  api:
  store: { internal: true }
volumes:
  redis:
  token:
