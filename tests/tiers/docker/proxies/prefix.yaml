services:
  web:
    image: nginx:1
    depends_on: [api]
    ports: ["443:443"]
    volumes: ["./prefix.conf:/etc/nginx/nginx.conf:ro", "../tls:/tls:ro"]
