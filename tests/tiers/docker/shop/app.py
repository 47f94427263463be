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


def log_survey(environ):
    with open("/ledger/survey", "a", encoding="ascii") as log:
        print(*map(environ.get, ["HTTP_X_SURVEY", "REQUEST_METHOD", "RAW_URI", "HTTP_X_USER"]), file=log)


def greet_over_websocket(connection):
    connection.sendall(b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n")
    connection.sendall(b"\x81\x05hello")
    connection.shutdown(socket.SHUT_RDWR)


def respond(environ):
    match environ["REQUEST_METHOD"], environ["PATH_INFO"]:
        case "POST", "/api/payments":
            return pay(environ)
        case "GET", "/account":
            is_alice = environ.get("HTTP_AUTHORIZATION") == "Bearer alice"
            return ("200 OK", {"user_id": 1}) if is_alice else ("401 Unauthorized", {})
        case "GET", "/socket" if environ.get("HTTP_UPGRADE") == "websocket":
            greet_over_websocket(environ["gunicorn.socket"])
        case _, "/health" | "/audit" | "/admin/users" | "/private/report":
            return "200 OK", {}
        case "GET", "/status":
            for service in ("db", 5432), ("redis", 6379):
                socket.create_connection(service, 3).close()
            return "200 OK", {"version": VERSION, "scheme": environ.get("HTTP_X_FORWARDED_PROTO")}
    return "404 Not Found", {}


def application(environ, start_response):
    if "HTTP_X_SURVEY" in environ:
        log_survey(environ)

    headers = [("Content-Type", "application/json"), ("Cache-Control", "no-store")]
    if environ["QUERY_STRING"] == "large-header":
        headers.append(("X-Large", "x" * 8192))

    status, document = respond(environ)
    start_response(status, headers)
    return [json.dumps(document).encode() + b"\n"]
