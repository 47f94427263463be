# A team's project, before it follows the Docker guide.
services:
  api:
    ports: ["127.0.0.1:8000:9000"]
    build: .
    depends_on: [db, redis]
  proxy:
    depends_on: [api]
    image: nginx:1
    stop_signal: SIGQUIT      # The real image sets this.
    ports: ["443:443"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro", "../tls:/tls:ro"]
  db:
    image: postgres:18-bookworm
    volumes: ["db:/tmp"]      # The substitute image keeps its data there.
  redis:
    image: redis:7.2-bookworm
    command: redis-server --requirepass ${REDIS_PASSWORD:?}
    environment: ["REDISCLI_AUTH=${REDIS_PASSWORD:?}"]
volumes:
  db:
