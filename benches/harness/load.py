"""Sends load with wrk, and measures the servers that receive it."""

import enum
import json
import os
import tempfile
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from . import BenchmarkError
from .client import Request
from .processes import Process, run
from .stores import Store
from .upstream import SMALL, Upstream

SCRIPT = Path(__file__).with_name("load.lua")
CONNECTIONS = 32
# With more, bodies of 1 MB can leave a short round without any response.
LARGE_BODY_CONNECTIONS = 8
REPLAY_KEYS = 8


class Workload(enum.StrEnum):
    UNPROTECTED = "unprotected"
    FIRST = "first execution"
    REPLAY = "replay"


@dataclass
class Server:
    """A server that receives load."""

    process: Process
    port: int
    # The upstream that counts its requests.
    upstream: Upstream | None = None
    # Whether it asks the upstream for the caller of each request.
    has_lookup: bool = False
    store: Store | None = None
    # An application behind it, whose CPU time counts as its own.
    app: Self | None = None

    def cpu(self):
        return self.process.cpu() + (self.app.cpu() if self.app else 0)


@dataclass
class Keys:
    """The idempotency keys of a run, as load.lua takes them."""

    # "none", "new", or the number of keys to cycle through.
    count: str | int
    # With its twelve digits, a key is a UUID.
    prefix: str = field(default_factory=lambda: str(uuid.uuid4())[:-12])

    def cycle(self):
        return [f"{self.prefix}{number:012}" for number in range(self.count)]


@dataclass
class Totals:
    """What load.lua prints after a run. Times are in microseconds."""

    requests: int
    duration: int
    p50: int
    p99: int
    error_responses: int
    transport_errors: int


@dataclass
class Counters:
    """The work so far of servers that share a store and an upstream. Times are in microseconds."""

    cpu: float
    store_cpu: float
    upstream_requests: int

    @classmethod
    def read(cls, servers):
        store, upstream = servers[0].store, servers[0].upstream
        return cls(
            cpu=sum(server.cpu() for server in servers),
            store_cpu=store.cpu() if store else 0,
            upstream_requests=upstream.requests() if upstream else 0,
        )


@dataclass
class Measurement:
    """The result of one run. Times are in microseconds per request."""

    requests: int
    # In requests per second.
    rate: float
    p50: float
    p99: float
    cpu: float
    store_cpu: float
    # The resident bytes of the first server.
    memory: int


@dataclass(frozen=True)
class Load:
    """One run of wrk, in which each connection sends `request` back to back."""

    seconds: int
    request: Request = SMALL
    workload: Workload = Workload.FIRST
    connections: int = CONNECTIONS
    # Whether the connections send their first requests one after another.
    is_staggered: bool = False
    # The number of connections of the previous run, if it had more than this one.
    earlier_connections: int = 0

    def measure(self, *servers):
        """Sends this load to each of the servers at once. They must share a store and an upstream.

        Raises a BenchmarkError if a request fails, or the upstream gets the wrong number of them.
        """
        keys = [self.prepare_keys(server) for server in servers]

        before = Counters.read(servers)
        with ThreadPoolExecutor(len(servers)) as pool:
            totals = list(pool.map(self.send, servers, keys))
        after = Counters.read(servers)

        for server, total in zip(servers, totals, strict=True):
            if total.requests == 0 or total.error_responses or total.transport_errors:
                raise BenchmarkError(f"{server.process.name}, {self.workload}: {total}\n{server.process.last_output()}")

        requests = sum(total.requests for total in totals)
        if servers[0].upstream:
            self.check_forwarded(servers, requests, after.upstream_requests - before.upstream_requests)

        return Measurement(
            requests=requests,
            rate=requests / max(total.duration for total in totals) * 1e6,
            p50=max(total.p50 for total in totals),
            p99=max(total.p99 for total in totals),
            cpu=(after.cpu - before.cpu) / requests,
            store_cpu=(after.store_cpu - before.store_cpu) / requests,
            memory=servers[0].process.memory(),
        )

    def prepare_keys(self, server):
        """Returns the keys of one run. For replays, it first stores their responses."""
        match self.workload:
            case Workload.UNPROTECTED:
                return Keys("none")
            case Workload.FIRST:
                return Keys("new")
            case Workload.REPLAY:
                keys = Keys(REPLAY_KEYS)
                for key in keys.cycle():
                    self.request.with_key(key).fetch(server.port)
                return keys

    def send(self, server, keys):
        """Runs wrk, and returns its totals unchecked."""
        request = self.request.with_header("Content-Length", str(len(self.request.body.encode())))
        head = f"{request.method} {request.path} HTTP/1.1\r\n"
        head += "".join(f"{name}: {value}\r\n" for name, value in request.headers.items())

        arguments = [str(keys.count), keys.prefix]
        if self.is_staggered:
            arguments.append(str(self.connections))

        options = ["-t1", f"-c{self.connections}", f"-d{self.seconds}s", "--timeout", "30s", "-s", SCRIPT]
        # Linux limits an argument to 128 KiB.
        with tempfile.NamedTemporaryFile(buffering=0) as body:
            body.write(request.body.encode())
            output = run("wrk", *options, f"http://127.0.0.1:{server.port}", "--", head, body.name, *arguments)
        return Totals(**json.loads(output.splitlines()[-1]))

    def check_forwarded(self, servers, requests, forwarded):
        expected = 0 if self.workload is Workload.REPLAY else requests
        # Only the upstream counts the requests in flight at the end of this run or the previous one.
        in_flight = 2 * (len(servers) * self.connections + 1) + self.earlier_connections
        if servers[0].has_lookup:
            expected += requests
            in_flight *= 2

        if not expected <= forwarded <= expected + in_flight:
            name = servers[0].process.name
            raise BenchmarkError(
                f"{name}, {self.workload}: the upstream got {forwarded} requests instead of {expected}"
            )


@dataclass
class Case:
    server: Server
    workload: Workload = Workload.FIRST

    def measure(self, load):
        return replace(load, workload=self.workload).measure(self.server)


def alternate(cases, load, rounds):
    """Warms up, then runs each case once per round, so that background noise affects all equally.

    Takes a dictionary of cases by label, and returns each label's list of measurements.
    """
    for case in cases.values():
        case.measure(load)

    results = {label: [] for label in cases}
    for _ in range(rounds):
        for label, case in cases.items():
            results[label].append(case.measure(load))
    return results


def side_by_side(cases: Sequence[tuple[Load, Server]], rounds: int) -> list[list[Measurement]]:
    """Warms up, then runs all cases at once in each round, and returns the measurements of each.

    This shows a difference that is smaller than the noise between two runs. The servers share one core, so that
    whatever slows it affects them alike.
    """
    for _, server in cases:
        server.process.pin(max(os.sched_getaffinity(0)))

    with ThreadPoolExecutor(len(cases)) as pool:
        results = [list(pool.map(lambda case: case[0].measure(case[1]), cases)) for _ in range(1 + rounds)]
    return [list(runs) for runs in zip(*results[1:], strict=True)]
