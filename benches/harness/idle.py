"""Measures the memory used by idle keep-alive connections."""

import resource
import selectors
import socket
import time

from .processes import BenchmarkError

IDLE_CONNECTIONS = 10000
REQUEST = b"GET /200 HTTP/1.1\r\nHost: api.example.com\r\nUser-Agent: client/1.0\r\nAccept: */*\r\n\r\n"


def measure_idle_memory(testbed, log_progress):
    """Returns each proxy's resident bytes before and after opening the connections, which send one request each."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    results = {}
    servers = {"nginx": testbed.plain_nginx, "HAProxy": testbed.haproxy, "oncegate": lambda: testbed.oncegate("memory")}
    for name, start in servers.items():
        # Use a new process, because earlier scenarios have increased the memory of the others.
        server = start()
        log_progress(f"idle: {name}")
        before = server.process.memory()
        sockets = connect(server.port)
        send_light_traffic(server.port)
        results[name] = (before, server.process.memory())
        for connection in sockets:
            connection.close()
        testbed.stop(server.process)
    return results


def send_light_traffic(port, seconds=4):
    """Keeps the proxy active, because its allocator returns freed memory to the OS only during other work."""
    with socket.create_connection(("127.0.0.1", port), 30) as connection:
        for _ in range(seconds * 100):
            connection.sendall(REQUEST)
            if not connection.recv(65536).startswith(b"HTTP/1.1 200"):
                raise BenchmarkError("idle: the response status was not 200")
            time.sleep(0.01)


def connect(port):
    sockets = []
    # Connect in batches, because real clients do not all arrive at once.
    for begin in range(0, IDLE_CONNECTIONS, 200):
        batch = [
            socket.create_connection(("127.0.0.1", port), 30) for _ in range(begin, min(begin + 200, IDLE_CONNECTIONS))
        ]
        waiting = selectors.DefaultSelector()
        for connection in batch:
            connection.sendall(REQUEST)
            waiting.register(connection, selectors.EVENT_READ)
        while waiting.get_map():
            ready = waiting.select(30)
            if not ready:
                raise BenchmarkError("idle: timed out waiting for a response")
            for key, _ in ready:
                if not key.fileobj.recv(65536).startswith(b"HTTP/1.1 200"):
                    raise BenchmarkError("idle: the response status was not 200")
                waiting.unregister(key.fileobj)
        sockets += batch
    return sockets
