services:
  traefik:
    build: traefik
    depends_on: [api]
    ports: ["443:443"]
    volumes: ["../tls:/tls:ro"]
