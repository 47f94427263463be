"""Checks that the local ports do not run out while connections to a remote upstream are not reused.

The upstream is an nginx that closes the connection on an unknown Host. With --idle-reuse, one such
request per second keeps reuse paused. Fails if a request fails or the rate falls. Takes two minutes.

oncegate and nginx each run in a new network namespace, with the kernel's default settings. That
needs root or unprivileged user namespaces.
"""

import asyncio
import collections
import contextlib
import http.client
import re
import time

from harness import BenchmarkError
from harness.cli import add_number
from harness.nginx import nginx_command
from harness.oncegate import Oncegate
from harness.processes import Workspace, run
from harness.report import table

PROXY_ADDRESS = "192.0.2.1"
UPSTREAM_ADDRESS = "192.0.2.2"

CLIENTS = 64
REQUEST_TIMEOUT = 10
# The results are counted in intervals of this many seconds.
INTERVAL = 10
# The target: the share of the rate that each interval must reach.
MIN_SHARE = 0.95

SITES = """
  server { listen 80 default_server backlog=4096; return 444; }
  server {
    listen 80; server_name api.test;
    location = /status { stub_status; }
    location / { return 201 "paid"; }
  }
"""

PAYMENT = (
    "POST /payments HTTP/1.1\r\nHost: api.test\r\nAuthorization: Bearer 0123456789abcdef\r\n"
    "Idempotency-Key: payment-{number}\r\nContent-Length: 2\r\n\r\n{{}}"
)
UNKNOWN_HOST = "GET / HTTP/1.1\r\nHost: unknown.test\r\n\r\n"


def add_arguments(parser):
    add_number(parser, "--rate", 1000, "the requests per second")
    add_number(parser, "--seconds", 120, "the duration")
    parser.add_argument("--idle-reuse", metavar="TIME", help="set upstream.idle_reuse, for example to 1s")


def main(options):
    if options.seconds < INTERVAL:
        raise BenchmarkError(f"--seconds must be at least {INTERVAL}")

    settings = {
        "upstream.url": f"http://{UPSTREAM_ADDRESS}",
        "upstream.idle_reuse": options.idle_reuse,
        "store.url": "memory:",
        "log.level": "error",
    }
    with Workspace() as workspace:
        start_upstream(workspace)
        proxy = Oncegate(workspace, options.binary, settings)
        intervals = asyncio.run(measure(proxy.port, options))
        connections = upstream_connections()

    statuses = sum(intervals.values(), collections.Counter())
    complete = [intervals[number] for number in range(options.seconds // INTERVAL)]
    print(f"Build: {options.build}. {statuses.total():,} payments used {connections:,} upstream connections.\n")
    print(table([row(number, interval, options.rate) for number, interval in enumerate(complete)]))

    if connections < statuses.total() / 2:
        raise BenchmarkError("most connections were reused, so the run shows nothing")
    if failures(statuses) > 0 or min(map(success_rate, complete)) < MIN_SHARE * options.rate:
        raise BenchmarkError(
            f"missed the target: no failure, and at least {MIN_SHARE:.0%} of the rate in each interval"
        )


def success_rate(statuses):
    return statuses[201] / INTERVAL


def failures(statuses):
    return statuses.total() - statuses[201]


def row(number, statuses, rate):
    return {
        "Seconds": f"{number * INTERVAL}–{(number + 1) * INTERVAL}",
        "Successes/s": success_rate(statuses),
        "Share of the rate": f"{success_rate(statuses) / rate:.2f}",
        "Failures": failures(statuses),
    }


def start_upstream(workspace):
    """Starts nginx in a network namespace, and links that to the one that benches/run has made."""
    # In a user namespace, root is the only user.
    as_root = ["-g", "master_process off; user root;"]
    nginx = workspace.start(["unshare", "--net", *nginx_command(workspace, SITES), *as_root])
    nginx.wait_until(lambda: any(workspace.directory.glob("*nginx.pid")), "start")

    pid = nginx.child.pid
    for command in (
        "ip link set lo up",
        f"ip link add name proxy0 type veth peer name api0 netns {pid}",
        f"ip address add {PROXY_ADDRESS}/24 dev proxy0",
        "ip link set proxy0 up",
        f"nsenter --target {pid} --net ip address add {UPSTREAM_ADDRESS}/24 dev api0",
        f"nsenter --target {pid} --net ip link set api0 up",
    ):
        run(*command.split())


def upstream_connections():
    """Returns the number of connections that nginx has accepted."""
    # The source port is outside the kernel's range, which oncegate may have used up.
    connection = http.client.HTTPConnection(UPSTREAM_ADDRESS, timeout=REQUEST_TIMEOUT, source_address=("", 20000))
    with contextlib.closing(connection):
        connection.request("GET", "/status", headers={"Host": "api.test"})
        status = connection.getresponse().read()
    return int(re.search(rb"requests\s+(\d+)", status).group(1))


async def exchange(reader, writer, request):
    """Sends a request, and returns the status of its response."""
    writer.write(request.encode())
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)content-length: (\d+)", head)
    await reader.readexactly(int(length.group(1)))
    return int(head.split()[1])


async def send_requests(port, requests, deadline):
    """Sends each (time, text) of `requests` at its time, or as soon after as possible. Yields the statuses."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        for due, request in requests:
            await asyncio.sleep(due - time.monotonic())
            if time.monotonic() >= deadline:
                return
            yield await asyncio.wait_for(exchange(reader, writer, request), REQUEST_TIMEOUT)


async def measure(port, options):
    """Returns the number of payments with each status, for each interval."""
    start = time.monotonic()
    deadline = start + options.seconds
    intervals = collections.defaultdict(collections.Counter)

    # All clients take their next payment from this one schedule.
    numbers = range(options.rate * options.seconds)
    payments = ((start + number / options.rate, PAYMENT.format(number=number)) for number in numbers)

    async def client():
        async for status in send_requests(port, payments, deadline):
            interval = int(time.monotonic() - start) // INTERVAL
            intervals[interval][status] += 1

    async def stranger():
        requests = ((start + second, UNKNOWN_HOST) for second in range(options.seconds))
        async for status in send_requests(port, requests, deadline):
            if status != 502:
                raise BenchmarkError(f"a request for an unknown host got {status} instead of 502")

    try:
        await asyncio.gather(stranger(), *(client() for _ in range(CLIENTS)))
    except TimeoutError:
        raise BenchmarkError(f"a request got no response within {REQUEST_TIMEOUT} seconds") from None
    return intervals
