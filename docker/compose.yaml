name: oncegate
services:
  api:                        # Replace this with your API, and publish none of its ports.
    image: python:3.13-slim-bookworm
    command: python3 /srv/legacy_api.py
    init: true
    environment: [HOST=0.0.0.0]
    volumes: ["./legacy_api.py:/srv/legacy_api.py:ro"]
  oncegate:
    image: oncegate
    ports: ["8080:8080", "127.0.0.1:9180:9180"]
    environment: ["ONCEGATE_STORE=redis://redis:6379/0"]
    volumes: ["./config:/etc/oncegate:ro"]
    depends_on: [api, redis]
    stop_grace_period: 30s    # Running payments can finish.
  redis:
    image: redis:7.2-bookworm
    command: redis-server --appendonly yes --appendfsync always --maxmemory 256mb --protected-mode no
    volumes: ["redis:/data"]
volumes:
  redis:
