services:
  web:
    image: nginx:1
    command: /usr/sbin/nginx -c /app/prefix.conf -g "daemon off;"
    depends_on: [api]
    ports: ["443:443"]
    volumes: [".:/app:ro", "../tls:/tls:ro"]
