services:
  api:
    ports: ["80:9000"]
