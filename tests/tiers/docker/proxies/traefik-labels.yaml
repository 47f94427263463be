services:
  api:
    labels:
      - traefik.http.routers.api.rule=Host(`api.example`)
      - traefik.http.routers.api.tls=true
      - traefik.http.services.api.loadbalancer.server.port=9000
  traefik:
    image: traefik:3
    command: >-
      traefik --entrypoints.https.address=:443 --api.insecure --providers.docker --providers.file.filename=/tls.yaml
    ports: ["443:443", "8080:8080"]
    volumes: ["./traefik/tls.yaml:/tls.yaml:ro", "../tls:/tls:ro", "../../socket:/var/run/docker.sock"]
