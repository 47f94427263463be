http:
  routers:
    api: { rule: Host(`api.example`), service: api, tls: {} }
  services:
    api:
      loadBalancer:
        servers:
          - url: http://api:9000
