# The API as an HTTP server. A test combines this file with that of a proxy.
services:
  api:
    image: php:8
    command: php -S 0.0.0.0:9000 /app/index.php
    init: true
    volumes: [".:/app:ro", "../ledger:/ledger"]
