"""The API of benches/run deploy, for WSGI and ASGI. `POST /payments/ID` appends the ID to the file `ledger`.

Every response has the `Authorization` header as its `id`, which makes `GET /me` a lookup.

Files in the working directory cause faults. `database-down` fails every request. The others affect only `/health`:
`check-fails` fails it, `check-flaps` fails it two times in five, and `check-is-slow` delays it by 15 seconds.
"""

import asyncio
import json
import os
import time
from http import HTTPStatus

PAYMENT_SECONDS = float(os.environ["PAYMENT_SECONDS"])


def check_health():
    if os.path.exists("check-flaps"):
        with open("checks", "ab", buffering=0) as checks:
            checks.write(b".")
            return (503 if checks.tell() % 5 < 2 else 200), 0
    if os.path.exists("check-is-slow"):
        return 200, 15
    return (503 if os.path.exists("check-fails") else 200), 0


def handle(path):
    """Returns the status, and the seconds by which to delay the response."""
    if os.path.exists("database-down"):
        return 500, 0
    if path == "/health":
        return check_health()
    if path == "/me":
        return 200, 0

    with open("ledger", "a") as ledger:
        ledger.write(path.removeprefix("/payments/") + "\n")
    return 201, PAYMENT_SECONDS


def response_body(authorization):
    return json.dumps({"id": authorization}).encode()


def wsgi(environ, start_response):
    status, delay = handle(environ["PATH_INFO"])
    time.sleep(delay)

    body = response_body(environ.get("HTTP_AUTHORIZATION"))
    start_response(f"{status} {HTTPStatus(status).phrase}", [("Content-Length", str(len(body)))])
    return [body]


async def asgi(scope, _receive, send):
    status, delay = handle(scope["path"])
    await asyncio.sleep(delay)

    body = response_body(dict(scope["headers"]).get(b"authorization", b"").decode())
    await send({"type": "http.response.start", "status": status, "headers": [(b"content-length", b"%d" % len(body))]})
    await send({"type": "http.response.body", "body": body})
