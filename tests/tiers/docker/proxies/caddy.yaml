services:
  caddy:
    image: caddy:2
    command: caddy run
    working_dir: /app
    ports: ["443:443"]
    volumes: [".:/app:ro", "../tls:/tls:ro"]
