"""Measures the memory of idle keep-alive connections, which have sent one request each."""

import contextlib
import socket
import time

from harness import BenchmarkError
from harness.report import MIB, section, table
from harness.testbed import Testbed

from .proxies import start_haproxy, start_nginx

IDLE_CONNECTIONS = 10_000
# They connect in batches, because real clients do not all arrive at once.
BATCH = 200
REQUEST = b"GET /200 HTTP/1.1\r\nHost: api.example.com\r\nUser-Agent: client/1.0\r\nAccept: */*\r\n\r\n"


def idle(options):
    with Testbed(options.binary) as testbed:
        rows = [
            measure("nginx", start_nginx(testbed)),
            measure("HAProxy", start_haproxy(testbed)),
            measure("oncegate", testbed.oncegate(store=None)),
        ]
    return section(f"{IDLE_CONNECTIONS:,} idle keep-alive connections", table(rows))


def measure(label, server):
    before = server.process.memory()

    with contextlib.ExitStack() as connections:
        for _ in range(IDLE_CONNECTIONS // BATCH):
            batch = [connections.enter_context(connect(server)) for _ in range(BATCH)]
            exchange(batch)

        send_light_traffic(server)
        each = (server.process.memory() - before) / IDLE_CONNECTIONS

    return {"": label, "MiB before": f"{before / MIB:.1f}", "KiB per connection": f"{each / 1024:.1f}"}


def send_light_traffic(server, seconds=4):
    """Keeps the proxy active, because its allocator returns freed memory only during other work."""
    with connect(server) as connection:
        for _ in range(seconds * 100):
            exchange([connection])
            time.sleep(0.01)


def connect(server):
    return socket.create_connection(("127.0.0.1", server.port), timeout=30)


def exchange(connections):
    """Sends a request on every connection, and then reads the responses."""
    for connection in connections:
        connection.sendall(REQUEST)

    for connection in connections:
        response = connection.recv(65536)
        if not response.startswith(b"HTTP/1.1 200"):
            raise BenchmarkError(f"expected the status 200, but got {response[:100]}")
