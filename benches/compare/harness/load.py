"""Runs a load generator against one server and measures the result."""

import contextlib
import http.client
import json
import os
import re
import subprocess
import threading
import time
import urllib.request
from dataclasses import dataclass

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
    redis: float  # Redis CPU, microseconds per request
    memory: int  # resident, in bytes
    connections: float  # new connections to the nginx upstream per 100 requests


class LoadRunner:
    """Runs workloads against the servers of a testbed."""

    def __init__(self, testbed):
        self.testbed, self.prefixes, self.primed = testbed, 0, {}
        self.status_queries = 0

    def prefix(self):
        # A unique prefix keeps the keys of different runs apart.
        self.prefixes += 1
        return f"8e03978e-40d5-43e8-{os.getpid():06d}-{self.prefixes:04d}-"

    def run(self, server, workload, path, connections, seconds, h2=False):
        """Runs one workload: "unprotected", "first", "replay" or "conflict"."""
        before, prefix, keys, held = self.upstream_counts(), self.prefix(), "none", None
        if workload == "first":
            keys = "new"
        elif workload == "replay":
            prefix, keys = self.prime(server, path), str(REPLAY_KEYS)
            before = self.upstream_counts()
        elif workload == "conflict":
            keys, path = "1", "/held"
            held = threading.Thread(target=self.hold, args=(server, prefix), daemon=True)
            held.start()
            self.testbed.upstream.wait_until(lambda: self.testbed.blocking_upstream.held, "receive the blocked request")
            before = self.upstream_counts()
        counted = [server.process, self.testbed.redis] + getattr(server, "extra_processes", [])
        cpu = [process.cpu() for process in counted]
        result = (self.h2_load if h2 else self.wrk)(server, path, keys, prefix, connections, seconds)
        spent = [process.cpu() - start for process, start in zip(counted, cpu)]
        memory = server.process.memory()
        accepted, executed = (end - start for start, end in zip(before, self.upstream_counts()))
        if held:
            self.testbed.blocking_upstream.close_all()
            held.join(10)
        # wrk does not count requests still in flight when it exits, but the upstream does.
        self.validate(server, workload, result, executed, 0 if h2 else 2 * connections + 2)
        requests = result["requests"]
        return Measurement(
            requests / result["us"] * 1e6,
            result["p50"],
            result["p99"],
            (spent[0] + sum(spent[2:])) / requests / 1e3,
            spent[1] / requests / 1e3,
            memory,
            accepted / requests * 100,
        )

    @contextlib.contextmanager
    def in_background(self, server, path, connections):
        """Sends replay traffic for the duration of the `with` block."""
        keys, prefix = str(REPLAY_KEYS), self.prime(server, path)
        load = subprocess.Popen(self.command(server, path, keys, prefix, connections, 600), stdout=subprocess.DEVNULL)
        try:
            yield
        finally:
            load.kill()
            load.wait()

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
            invalid |= not expected <= executed <= expected + uncounted
        if invalid:
            raise BenchmarkError(f"{server.name}, {workload}: unexpected result {result}, {executed} upstream requests")

    def wrk(self, server, path, keys, prefix, connections, seconds):
        return run_load_generator(self.command(server, path, keys, prefix, connections, seconds))

    @staticmethod
    def command(server, path, keys, prefix, connections, seconds):
        address = f"127.0.0.1:{server.port}"
        options = ["-t1", f"-c{connections}", f"-d{seconds}s", "--timeout", "30s", "-s", LUA]
        return ["wrk", *options, f"http://{address}", "--", address, path, keys, prefix]

    def h2_load(self, server, path, keys, prefix, streams, seconds):
        """Sends load over concurrent streams of one HTTP/2 connection."""
        return run_load_generator(
            [self.testbed.h2_load, f"127.0.0.1:{server.h2}", path, keys, prefix, str(streams), str(seconds)]
        )

    def prime(self, server, path):
        """Stores the responses to replay, unless that was done recently. Returns their key prefix."""
        primed_at, prefix = self.primed.get((server.port, path), (0, None))
        # Large responses expire after 30 s and must outlast the run.
        if time.monotonic() - primed_at > 15:
            prefix = self.prefix()
            for key in range(REPLAY_KEYS):
                status = post(server.port, path, f"{prefix}{key}")
                if status != 200:
                    raise BenchmarkError(f"{server.name}: {path} returned status {status}")
            self.primed[(server.port, path)] = (time.monotonic(), prefix)
        return prefix

    def hold(self, server, prefix):
        post(server.port, "/held", f"{prefix}0")

    def upstream_counts(self):
        """Returns the upstream's connection and request counts, excluding these status queries."""
        self.status_queries += 1
        with urllib.request.urlopen(f"http://127.0.0.1:{self.testbed.upstream_port}/status") as status:
            counts = re.search(r"(\d+) \d+ (\d+)", status.read().decode()).groups()
        return [int(count) - self.status_queries for count in counts]


def run_load_generator(command):
    """Runs `command` and parses its RESULT line."""
    out = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout
    found = re.search(r"^RESULT (.*)$", out, re.M)
    if not found:
        raise BenchmarkError(f"{os.path.basename(command[0])} printed no RESULT line: {out}")
    return json.loads(found.group(1))


def post(port, path, key):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        connection.request("POST", path, BODY, {**HEADERS, "Idempotency-Key": key})
        response = connection.getresponse()
        response.read()
        return response.status
    except (OSError, http.client.HTTPException):
        return 0
    finally:
        connection.close()
