"""An example payments API without Idempotency-Key support: every POST creates a payment.

Used by the quick start, the tutorial and docker/compose.yaml. Needs only the Python standard library.

    POST /api/payments     creates a payment and returns 201 (/payments is an alias)
    GET  /api/payments     lists all payments, or with ?order_id=ID or ?reference=TEXT those whose request had it
    GET  /me               returns the ID of the user whose Bearer token is in USERS, or 401
    GET  /health           returns 200

Three optional members of the request body simulate failures after the payment is created:

    "decline": true        gives the payment the status "declined" instead of "paid", and returns 402
    "drop_response": true  closes the connection without responding
    "seconds": 3           delays the response by three seconds

While the working directory has a file named `bad-release`, a POST returns 500 and creates no payment.

Environment: HOST and PORT set the listen address (default 127.0.0.1:9000). LEDGER names a file that keeps the
payments across restarts.
"""

import contextlib
import json
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

PATHS = ("/api/payments", "/payments")
OPTIONAL_MEMBERS = ("order_id", "reference")
USERS = {"Bearer alice": 1, "Bearer alice-refreshed": 1, "Bearer bob": 2}
CHECKOUT_PAGE = "http://127.0.0.1:8000"  # CORS allows the page of docs/guides/write-a-client.md.
FILE = os.environ.get("LEDGER", "")
LEDGER = []
LOCK = threading.Lock()


def create_payment(amount, order):
    with LOCK:
        payment = {"id": f"pay_{len(LEDGER) + 1}", "amount": amount}
        payment.update({name: order[name] for name in OPTIONAL_MEMBERS if name in order})
        payment["status"] = "declined" if order.get("decline") else "paid"
        if FILE:
            with open(FILE, "a", encoding="ascii") as file:
                file.write(json.dumps(payment) + "\n")
                file.flush()
                os.fsync(file.fileno())
        LEDGER.append(payment)
    return payment


class Payments(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server_version = "legacy-api"

    def handle(self):
        # A client that closes a connection with unread data, as `oncegate doctor` does, needs no traceback.
        with contextlib.suppress(ConnectionResetError):
            super().handle()

    def parse_request(self):
        """Also reads the body, which http.server would otherwise take for the next request."""
        if not super().parse_request():
            return False
        if "Transfer-Encoding" in self.headers:
            self.respond(411, {"error": "Content-Length is missing"}, {"Connection": "close"})
            return False

        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        return True

    def do_POST(self):
        if self.path not in PATHS:
            return self.respond(404, {"error": "no such resource"})
        try:
            order = json.loads(self.body)
            amount = int(order["amount"])
            seconds = float(order.get("seconds", 0))
        except (ValueError, KeyError, TypeError):
            return self.respond(400, {"error": "amount is missing"})
        if os.path.exists("bad-release"):
            return self.respond(500, {"error": "internal error"})
        payment = create_payment(amount, order)
        time.sleep(seconds)
        if order.get("drop_response"):
            self.close_connection = True
            return None
        if payment["status"] == "declined":
            return self.respond(402, payment)
        return self.respond(201, payment, {"Location": f"/api/payments/{payment['id']}"})

    def do_GET(self):
        path, _, query = self.path.partition("?")
        if path == "/health":
            return self.respond(200, {"status": "ok"})
        if path == "/me":
            user = USERS.get(self.headers.get("Authorization"))
            status, document = (200, {"id": user}) if user else (401, {"error": "not logged in"})
            # A cache would give one user's ID to the next.
            return self.respond(status, document, {"Cache-Control": "no-store"})
        if path not in PATHS:
            return self.respond(404, {"error": "no such resource"})
        with LOCK:
            ledger = list(LEDGER)
        for name, values in parse_qs(query).items():
            if name in OPTIONAL_MEMBERS:
                ledger = [payment for payment in ledger if str(payment.get(name)) in values]
        return self.respond(200, {"count": len(ledger), "payments": ledger})

    def do_OPTIONS(self):
        self.respond(200, {}, {"Access-Control-Allow-Headers": "Authorization, Content-Type"})

    def log_request(self, code="-", size="-"):
        # A health check every second would hide the payments in the log.
        if not self.requestline.startswith("GET /health "):
            super().log_request(code, size)

    def respond(self, status, document, headers=None):
        body = (json.dumps(document) + "\n").encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        if self.headers.get("Origin") == CHECKOUT_PAGE:
            self.send_header("Access-Control-Allow-Origin", CHECKOUT_PAGE)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    address = (os.environ.get("HOST", "127.0.0.1"), int(os.environ.get("PORT", "9000")))
    if os.path.exists(FILE):
        with open(FILE, encoding="ascii") as file:
            LEDGER.extend(json.loads(line) for line in file)
    server = ThreadingHTTPServer(address, Payments)
    print(f"example API listening on http://{address[0]}:{server.server_port}", flush=True)
    try:
        server.serve_forever()
    except KeyboardInterrupt:
        pass
