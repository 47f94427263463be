# This nginx uses the host's network, so it reaches only published ports, and cannot look up a service.
services:
  api:
    ports: ["127.0.0.1:8080:9000"]
  web:
    image: nginx:system
    command: nginx -c /app/host.conf -g "daemon off;"
    network_mode: host
    volumes: [".:/app:ro", "../tls:/tls:ro"]
