"""The programs that tests/tiers/kubernetes/run starts in pods.

    workload.py api      an API that requires HTTPS, has no idempotency, and reports each execution to the ledger
    workload.py hook     a preStop hook, which reports its pod's name to the ledger
    workload.py driver   the ledger, an ingress, a visitor, and payers that send each payment twice

The ledger is outside the API's pods, so that it outlives them.
"""

import collections
import contextlib
import http.client
import json
import os
import queue
import select
import signal
import socket
import sys
import threading
import time
import uuid
from concurrent.futures import Future
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PAYERS = 2
PAUSE_SECONDS = 0.5
SHUTDOWN_SECONDS = 8
TIMEOUT_SECONDS = 60
INGRESS_HEADERS = {"Host": "api.example", "X-Forwarded-Proto": "https"}


def connect(address):
    return http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    stopping = threading.Event()

    def read_body(self):
        return self.rfile.read(int(self.headers["Content-Length"]))

    def respond(self, status, document, headers=()):
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        for name, value in headers:
            self.send_header(name, value)
        if self.stopping.is_set():
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


# ---- The API


class Api(Handler):
    def is_https(self):
        return self.headers["X-Forwarded-Proto"] == "https"

    def redirect(self):
        self.respond(301, {}, [("Location", f"https://api.example{self.path}")])

    def do_GET(self):
        """Answers visits, health checks and the starter file's `GET /me`."""
        if self.path != "/health" and not self.is_https():
            self.redirect()
        elif self.path == "/me" and self.headers["Authorization"] != "Bearer alice":
            self.respond(401, {})
        else:
            self.respond(200, {"id": 1})

    def do_POST(self):
        order = json.loads(self.read_body())
        if not self.is_https():
            self.redirect()
            return

        record(order["order_id"])
        if order["order_id"] == "crash":
            kill_oncegate()

        # The short delay keeps requests running at any moment of a rollout.
        time.sleep(25 if order["order_id"].startswith("slow") else 0.2)
        self.respond(201, order)


def record(name):
    with contextlib.closing(connect(f"{os.environ['DRIVER_SERVICE_HOST']}:8000")) as ledger:
        ledger.request("PUT", f"/{name}")
        ledger.getresponse().read()


def kill_oncegate():
    """Needs the pod's shared process namespace, and the same user as oncegate."""
    for name in Path("/proc").glob("[0-9]*/comm"):
        if name.read_text() == "oncegate\n":
            os.kill(int(name.parent.name), signal.SIGKILL)


def serve_api():
    """Stops gracefully, so that a rollout without oncegate fails no request either."""
    server = ThreadingHTTPServer(("0.0.0.0", 8080), Api)

    def stop(*_):
        Api.stopping.set()
        threading.Timer(SHUTDOWN_SECONDS, server.shutdown).start()

    signal.signal(signal.SIGTERM, stop)
    server.serve_forever()


# ---- The driver


def send(connection, method, path, body=None, headers=()):
    """Returns the status and Idempotency-Status, or the error. Only an error or `Connection: close` reconnects."""
    try:
        connection.request(method, path, body, dict(headers) | INGRESS_HEADERS)
        response = connection.getresponse()
        response.read()
        return f"{response.status} {response.getheader('Idempotency-Status', '-')}"
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return repr(error)


def pay(connection, order_id):
    headers = {"Idempotency-Key": order_id, "Authorization": "Bearer alice", "Content-Type": "application/json"}
    return send(connection, "POST", "/api/payments", json.dumps({"order_id": order_id}).encode(), headers)


def visits(address):
    while True:
        with contextlib.closing(connect(address)) as connection:
            yield send(connection, "GET", "/")


def payments(address):
    # The retry uses a second connection, which may lead to another pod.
    connections = [connect(address), connect(address)]
    while True:
        order_id = str(uuid.uuid4())
        yield order_id, [pay(connection, order_id) for connection in connections]


class Clients:
    """Runs generators without end, and keeps their results in the order in which they began."""

    def __init__(self):
        self.begun = queue.Queue()

    def start(self, generator):
        threading.Thread(target=self.run, args=[generator]).start()

    def run(self, generator):
        while True:
            result = Future()
            self.begun.put(result)
            result.set_result(next(generator))
            time.sleep(PAUSE_SECONDS)

    def take(self):
        """Waits for everything that has begun since the last call, and for five more results."""
        return [self.begun.get().result() for _ in range(self.begun.qsize() + 5)]


class Driver(Handler):
    ledger = collections.Counter()
    lock = threading.Lock()
    visitor = Clients()
    payers = Clients()

    def do_PUT(self):
        with self.lock:
            self.ledger[self.path.strip("/")] += 1
        self.respond(200, {})

    def do_POST(self):
        """Acts as an ingress that keeps its connection until the pod closes it."""
        connection = self.server.ingress
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()

        body = self.read_body()
        status, idempotency = send(connection, "POST", self.path, body, self.headers).split()
        self.respond(int(status), {}, [] if idempotency == "-" else [("Idempotency-Status", idempotency)])

    def do_GET(self):
        match self.path.strip("/").split("/"):
            case ["start", address]:
                self.server.ingress = connect(address)
                self.visitor.start(visits(address))
                for _ in range(PAYERS):
                    self.payers.start(payments(address))
                self.respond(200, {})
            case ["visits"]:
                self.respond(200, self.visitor.take())
            case ["payments"]:
                taken = self.payers.take()
                self.respond(200, [{"attempts": attempts, "executions": self.ledger[key]} for key, attempts in taken])
            case ["pay", address, order_id]:
                self.respond(200, pay(connect(address), order_id))
            case ["executions", order_id]:
                self.respond(200, self.ledger[order_id])
            case _:
                self.respond(200, {})


if __name__ == "__main__":
    match sys.argv[1]:
        case "api":
            serve_api()
        case "hook":
            record(socket.gethostname())
        case "driver":
            ThreadingHTTPServer(("0.0.0.0", 8000), Driver).serve_forever()
