"""The programs that tests/tiers/kubernetes/run starts in pods.

    workload.py api      an API without idempotency, which reports each execution to the ledger
    workload.py driver   the ledger, and keep-alive clients that send each operation twice through the API's Service

The ledger is outside the API's pods, so that it outlives them.
"""

import collections
import http.client
import json
import os
import signal
import sys
import threading
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

CLIENTS = 3
TIMEOUT_SECONDS = 60


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def read_json(self):
        return json.loads(self.rfile.read(int(self.headers["Content-Length"])))

    def respond(self, status, document):
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Api(Handler):
    def do_GET(self):
        """Answers health checks and the starter file's `GET /me`."""
        if self.path == "/me" and self.headers["Authorization"] != "Bearer alice":
            self.respond(401, {})
        else:
            self.respond(200, {"id": 1})

    def do_POST(self):
        order = self.read_json()
        ledger = http.client.HTTPConnection(os.environ["DRIVER_SERVICE_HOST"], 8000, timeout=TIMEOUT_SECONDS)
        ledger.request("POST", "/", json.dumps(order))
        ledger.getresponse().read()
        ledger.close()
        if order.get("kill"):
            kill_sidecar()
        # Keeps requests running at any moment of a rollout.
        time.sleep(0.2)
        self.respond(201, order)


def kill_sidecar():
    """Needs the pod's shared process namespace, and the same user as the sidecar."""
    for name in Path("/proc").glob("[0-9]*/comm"):
        if name.read_text() == "oncegate\n":
            os.kill(int(name.parent.name), signal.SIGKILL)


def connect():
    return http.client.HTTPConnection("legacy-api", 80, timeout=TIMEOUT_SECONDS)


def attempt(connection, order_id, kill=False):
    """Returns the status and Idempotency-Status, or the error. Only an error or `Connection: close` reconnects."""
    headers = {"Idempotency-Key": order_id, "Authorization": "Bearer alice", "Content-Type": "application/json"}
    try:
        connection.request("POST", "/api/payments", json.dumps({"order_id": order_id, "kill": kill}).encode(), headers)
        response = connection.getresponse()
        response.read()
        return f"{response.status} {response.getheader('Idempotency-Status', '-')}"
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return repr(error)


class Driver(Handler):
    ledger = collections.Counter()
    lock = threading.Lock()
    operations = []
    clients = []
    stopping = threading.Event()

    @classmethod
    def run_client(cls):
        # The retry uses a second connection, which may lead to another pod.
        connections = [connect(), connect()]
        while not cls.stopping.wait(0.05):
            operation = {"id": str(uuid.uuid4())}
            cls.operations.append(operation)
            operation["attempts"] = [attempt(connection, operation["id"]) for connection in connections]

    def do_POST(self):
        order_id = self.read_json()["order_id"]
        with self.lock:
            self.ledger[order_id] += 1
        self.respond(200, {})

    def do_GET(self):
        match self.path.strip("/").split("/"):
            case ["start"]:
                self.operations.clear()
                self.stopping.clear()
                self.clients[:] = [threading.Thread(target=self.run_client) for _ in range(CLIENTS)]
                for client in self.clients:
                    client.start()
                self.respond(200, {})
            case ["stop"]:
                self.stopping.set()
                for client in self.clients:
                    client.join()
                self.respond(200, [{**one, "executions": self.ledger[one["id"]]} for one in self.operations])
            case ["kill", order_id]:
                result = attempt(connect(), order_id, kill=True)
                self.respond(200, {"result": result, "executions": self.ledger[order_id]})
            case ["pay", order_id]:
                self.respond(200, attempt(connect(), order_id))
            case ["executions", order_id]:
                self.respond(200, self.ledger[order_id])
            case _:
                self.respond(200, {"begun": len(self.operations)})


if __name__ == "__main__":
    if sys.argv[1] == "api":
        address = (os.environ.get("HOST", "127.0.0.1"), int(os.environ.get("PORT", "9000")))
        ThreadingHTTPServer(address, Api).serve_forever()
    else:
        ThreadingHTTPServer(("0.0.0.0", 8000), Driver).serve_forever()
