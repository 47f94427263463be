"""The team's API. Each POST adds its order's ID to the ledger, and takes the failure options of legacy_api.py."""

import json
import os
import socket
import time

LEDGER = os.environ["LEDGER"]
VERSION = 1


def pay(environ):
    order = json.load(environ["wsgi.input"])
    with open(LEDGER, "a", encoding="ascii") as ledger:
        ledger.write(order["order_id"] + "\n")

    time.sleep(order.get("seconds", 0))
    if order.get("drop_response"):
        environ["gunicorn.socket"].shutdown(socket.SHUT_RDWR)
    return "201 Created", {"id": order["order_id"]}


def respond(environ):
    match environ["REQUEST_METHOD"], environ["PATH_INFO"]:
        case "POST", "/api/payments":
            return pay(environ)
        case "GET", "/account":
            is_alice = environ.get("HTTP_AUTHORIZATION") == "Bearer alice"
            return ("200 OK", {"user_id": 1}) if is_alice else ("401 Unauthorized", {})
        case "GET", "/health":
            return "200 OK", {}
        case "GET", "/status":
            for service in ("db", 5432), ("redis", 6379):
                socket.create_connection(service, 3).close()
            return "200 OK", {"version": VERSION, "scheme": environ.get("HTTP_X_FORWARDED_PROTO")}
    return "404 Not Found", {}


def application(environ, start_response):
    status, document = respond(environ)
    start_response(status, [("Content-Type", "application/json"), ("Cache-Control", "no-store")])
    return [json.dumps(document).encode() + b"\n"]
