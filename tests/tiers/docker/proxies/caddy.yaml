services:
  caddy:
    image: caddy:2
    command: caddy run
    working_dir: /etc/caddy
    ports: ["443:443"]
    volumes: [".:/etc/caddy:ro", "../tls:/tls:ro"]
