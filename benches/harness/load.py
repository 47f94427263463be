"""Runs a load generator against one server and measures the result."""

import http.client
import json
import os
import re
import subprocess
import threading
import time
import uuid
from dataclasses import dataclass

from . import payment
from .processes import BenchmarkError

LUA = os.path.join(os.path.dirname(__file__), "load.lua")
BODY = b'{"amount":1999,"currency":"EUR","reference":"order-000000000001","note":"one hundred bytes of json"}'
HEADERS = {"Authorization": "Bearer 0123456789abcdef", "Content-Type": "application/json"}
# The number of keys that the replay workload cycles through.
REPLAY_KEYS = 8


@dataclass
class Measurement:
    """The result of one run."""

    rate: float  # requests per second
    p50: float  # microseconds
    p99: float
    cpu: float  # server CPU, microseconds per request
    store: float  # CPU of Redis or PostgreSQL, microseconds per request
    memory: int  # resident, in bytes


class LoadRunner:
    """Runs workloads against the servers of a testbed."""

    def __init__(self, testbed):
        self.testbed, self.primed = testbed, {}

    def prefix(self):
        """Returns a random UUID without its last twelve digits, which keeps the keys of different runs apart."""
        return str(uuid.uuid4())[:-12]

    def run(self, server, workload, path, connections, seconds):
        """Runs one workload: "unprotected", "first", "replay" or "conflict"."""
        prefix, keys, held = self.prefix(), "none", None
        if workload == "first":
            keys = "new"
        elif workload == "replay":
            prefix, keys = self.prime(server, path), str(REPLAY_KEYS)
        elif workload == "conflict":
            keys, path = "1", "/held"
            held = threading.Thread(target=self.hold, args=(server, prefix), daemon=True)
            held.start()
            self.testbed.upstream.wait_until(lambda: self.testbed.blocking_upstream.held, "receive the blocked request")
        before = self.testbed.upstream_requests()
        counted = [server.process, server.store or self.testbed.redis] + getattr(server, "extra_processes", [])
        cpu = [process.cpu() for process in counted]
        result = self.wrk(server, path, keys, prefix, connections, seconds)
        spent = [process.cpu() - start for process, start in zip(counted, cpu)]
        memory = server.process.memory()
        executed = self.testbed.upstream_requests() - before
        if held:
            self.testbed.blocking_upstream.close_all()
            held.join(10)
        # wrk does not count requests still in flight when it exits, but the upstream does.
        self.validate(server, workload, result, executed, 2 * connections + 2)
        requests = result["requests"]
        return Measurement(
            requests / result["us"] * 1e6,
            result["p50"],
            result["p99"],
            (spent[0] + sum(spent[2:])) / requests / 1e3,
            spent[1] / requests / 1e3,
            memory,
        )

    def validate(self, server, workload, result, executed, uncounted):
        """Raises if the statuses or the upstream request count do not match the workload."""
        invalid = result["transport_errors"] > 0 or result["requests"] == 0
        invalid |= (
            (result["error_responses"] != result["requests"])
            if workload == "conflict"
            else (result["error_responses"] > 0)
        )
        if getattr(server, "uses_shared_upstream", True):
            expected = result["requests"] if workload in ("first", "unprotected") else 0
            if server.has_lookup:
                expected, uncounted = expected + result["requests"], 2 * uncounted
            invalid |= not expected <= executed <= expected + uncounted
        if invalid:
            raise BenchmarkError(f"{server.name}, {workload}: unexpected result {result}, {executed} upstream requests")

    def wrk(self, server, path, keys, prefix, connections, seconds):
        return run_load_generator(self.command(server, path, keys, prefix, connections, seconds))

    @staticmethod
    def command(server, path, keys, prefix, connections, seconds):
        address = f"127.0.0.1:{server.port}"
        options = ["-t1", f"-c{connections}", f"-d{seconds}s", "--timeout", "30s", "-s", LUA]
        headers, body = request_for(path)
        headers = {"Host": address, "Content-Length": len(body), **headers}
        head = f"POST {path} HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return ["wrk", *options, f"http://{address}", "--", head, body, keys, prefix]

    def prime(self, server, path):
        """Stores the responses to replay, unless that was done recently. Returns their key prefix."""
        primed_at, prefix = self.primed.get((server.port, path), (0, None))
        # Large responses expire after 30 s and must outlast the run.
        if time.monotonic() - primed_at > 15:
            prefix = self.prefix()
            for key in range(REPLAY_KEYS):
                status = post(server.port, path, f"{prefix}{key:012}")
                if status not in (200, 201):
                    raise BenchmarkError(f"{server.name}: {path} returned status {status}")
            self.primed[(server.port, path)] = (time.monotonic(), prefix)
        return prefix

    def hold(self, server, prefix):
        post(server.port, "/held", f"{prefix}{0:012}")


def request_for(path):
    """Returns the headers and the body to send: the usual payment on its path, and otherwise the small request."""
    return (payment.HEADERS, payment.BODY) if path == payment.PATH else (HEADERS, BODY)


def run_load_generator(command):
    """Runs `command` and parses its RESULT line."""
    out = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout
    found = re.search(r"^RESULT (.*)$", out, re.M)
    if not found:
        raise BenchmarkError(f"{os.path.basename(command[0])} printed no RESULT line: {out}")
    return json.loads(found.group(1))


def post(port, path, key):
    headers, body = request_for(path)
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        connection.request("POST", path, body, {**headers, "Idempotency-Key": key})
        response = connection.getresponse()
        response.read()
        return response.status
    except (OSError, http.client.HTTPException):
        return 0
    finally:
        connection.close()
