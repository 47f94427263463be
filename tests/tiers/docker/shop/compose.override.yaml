# The API does not start without this file.
services:
  api:
    environment: [LEDGER=/ledger/orders]
    volumes: ["../ledger:/ledger"]
