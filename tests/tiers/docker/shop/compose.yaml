# A team's project, before it follows the Docker guide. Its images have the tags of the substitutes in images.sh.
services:
  api:
    ports: ["127.0.0.1:8000:9000"]
    build: .
    depends_on: [db, redis]
    restart: always
  proxy:
    depends_on: [api]
    image: nginx:1
    stop_signal: SIGQUIT      # The real image sets this.
    ports: ["443:443", "127.0.0.1:8080:443"]   # oncegate must not need port 8080.
    volumes: [".:/etc/nginx:ro", "../tls:/tls:ro"]
    restart: always
  db:
    image: postgres:18-bookworm
    volumes: ["db:/tmp"]      # The substitute image keeps its data there.
    restart: always
  redis:
    image: redis:7.2-bookworm
    command: redis-server --requirepass ${REDIS_PASSWORD:?}
    environment: ["REDISCLI_AUTH=${REDIS_PASSWORD:?}"]
    restart: always
networks:
  default:
    enable_ipv6: true
    ipam: { config: [{ subnet: "fd00:9181::/64" }] }
volumes:
  db:
