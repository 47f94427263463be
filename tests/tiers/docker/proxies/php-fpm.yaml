services:
  php-fpm:
    image: php:8
    command: php-fpm -d extension=posix --nodaemonize --allow-to-run-as-root --fpm-config /app/php-fpm.conf
    stop_signal: SIGQUIT      # The real image sets this.
    labels: [php-fpm-version=1]
    volumes: [".:/app:ro", "../ledger:/ledger"]
  web:
    image: nginx:system
    depends_on: [php-fpm]
    stop_signal: SIGQUIT
    labels: [web-version=1]
    ports: ["80:80", "443:443"]
    volumes: [".:/etc/nginx:ro", ".:/app:ro", "../tls:/tls:ro"]
networks:
  default:
    enable_ipv6: true
    ipam: { config: [{ subnet: "fd00:9181::/64" }] }
