services:
  api:
    networks: [shared]
  caddy:
    networks: [shared]
networks:
  shared: { external: true }
