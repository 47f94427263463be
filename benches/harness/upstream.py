"""The API behind the proxies: an nginx with fixed responses, which counts its requests."""

import contextlib
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from .client import Request
from .nginx import nginx_command
from .payment import PAYMENT, RESPONSE_BODY, RESPONSE_HEADERS, RESPONSE_STATUS
from .processes import WAIT_TIMEOUT, free_port

# This request gets a response of 200 bytes.
SMALL = Request(
    "POST",
    "/200",
    {"Host": "api.test", "Authorization": "Bearer 0123456789abcdef", "Content-Type": "application/json"},
    '{"amount":1999,"currency":"EUR","reference":"order-000000000001","note":"one hundred bytes of json"}',
)
LARGE_64K = replace(SMALL, path="/large/64k")
LARGE_1M = replace(SMALL, path="/large/1m")
# This one gets its response only after its whole body, which shadow mode needs in order to observe it.
UPLOAD = replace(SMALL, path="/upload")
# This one gets no response. See `Upstream.holding`.
HELD = replace(SMALL, path="/held")

USER = '{"id":"user_0d4214d29a58103a65974cb3","name":"Aanzng Lrqroxzif","email":"zgeyqnflrhuz@example.com"}'
SET_BY_NGINX = ("Server", "Date", "Content-Type", "Content-Length")

SITE = """
  default_type application/json; sendfile on; tcp_nopush on; open_file_cache max=100; open_file_cache_valid 1h;
  log_format newline "";
  server {{
    listen 127.0.0.1:{port} backlog=16384; root {root};
    {https}
    location = /status {{ stub_status; }}
    location = /health {{ access_log {health_log} newline; return 200; }}
    location = /me {{ return 200 '{user}'; }}
    location = /200 {{ return 200 '{{"id":"{padding}"}}'; }}
    # `return` does not wait for the request's body, but `mirror` does.
    location = /upload {{ mirror /me; client_body_buffer_size 2m; }}
    location = /held {{ proxy_pass http://127.0.0.1:{silent_port}; proxy_read_timeout 10m; }}
    {payment}
    # nginx rejects a POST to a static file. Serve the file anyway.
    error_page 405 =200 $uri;
  }}
"""

# A system's OpenSSL may prefer P-384, which takes several times the CPU of the usual X25519.
HTTPS = """
    listen 127.0.0.1:{port} ssl backlog=16384; ssl_protocols TLSv1.3; ssl_ecdh_curve X25519;
    ssl_certificate {certificate.file}; ssl_certificate_key {certificate.key_file};
"""


class Upstream:
    def __init__(self, workspace, certificate=None):
        """With a `certificate`, it also serves HTTPS, on `https_port`."""
        self.port = free_port()
        self.https_port = free_port() if certificate else None
        self.url = f"http://127.0.0.1:{self.port}"
        self.health_log = workspace.new_path("health.log")
        self.status_queries = 0

        self.silent_listener = workspace.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.silent_listener.settimeout(WAIT_TIMEOUT)

        root = workspace.new_path("files")
        (root / "large").mkdir(parents=True)
        (root / "upload").write_text("x" * 200)
        (root / "large/64k").write_text("x" * (64 << 10))
        (root / "large/1m").write_text("x" * (1 << 20))

        site = SITE.format(
            port=self.port,
            root=root,
            https=HTTPS.format(port=self.https_port, certificate=certificate) if certificate else "",
            health_log=self.health_log,
            user=USER,
            padding="x" * (200 - len('{"id":""}')),
            silent_port=self.silent_listener.getsockname()[1],
            payment=payment_location(),
        )
        self.process = workspace.start(nginx_command(workspace, site), self.port)

    def requests(self):
        """Returns the number of requests so far, excluding health checks and these queries."""
        while True:
            health_checks = self.health_checks()
            status = Request("GET", "/status").fetch(self.port)
            self.status_queries += 1

            # A check that has arrived during the query may or may not be in the total.
            if health_checks == self.health_checks():
                total = int(re.search(r"\d+ \d+ (\d+)", status)[1])
                return total - health_checks - self.status_queries

    def health_checks(self):
        # Each one logs one byte.
        return self.health_log.stat().st_size

    @contextlib.contextmanager
    def holding(self, proxy_port, keys):
        """Keeps a `HELD` request running for each key, and fails them after the `with` block."""
        with ThreadPoolExecutor(len(keys)) as clients, contextlib.ExitStack() as held:
            for key in keys:
                clients.submit(HELD.with_key(key).send, proxy_port)
                connection, _ = self.silent_listener.accept()
                held.enter_context(connection)
            yield


def payment_location():
    headers = [f"add_header {name} '{value}';" for name, value in RESPONSE_HEADERS.items() if name not in SET_BY_NGINX]
    return f"location = {PAYMENT.path} {{ {' '.join(headers)} return {RESPONSE_STATUS} '{RESPONSE_BODY}'; }}"
