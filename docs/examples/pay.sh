#!/bin/sh
# Makes one payment with curl, which sends the same key with every retry. See docs/guides/write-a-client.md.
#
# Usage: TOKEN=... KEY=... sh pay.sh
# Make the key once for each order, for example with `openssl rand -hex 16`.
#
# Use --retry 0 until oncegate enforces the route. Without --fail-with-body, curl would exit with 0 after a 409.
# -L --max-redirs 0 makes a redirect fail too, because a redirect may lead to a login page.
#
# If curl fails, the outcome is unknown. Run the script again with the same key, because a new key can pay twice.

curl --fail-with-body -L --max-redirs 0 --retry 5 --retry-all-errors https://api.example.com/payments \
    -H "Authorization: Bearer $TOKEN" -H "Idempotency-Key: ${KEY:?}" \
    -H 'Content-Type: application/json' -d '{"amount": 4200}'
