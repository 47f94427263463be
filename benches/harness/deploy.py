"""Counts the payments that fail during a deploy or an outage of the API. Run it with benches/deploy."""

import argparse
import collections
import contextlib
import datetime
import http.client
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Callable, NamedTuple

from .apps import APPS_DIR, install_python
from .processes import BenchmarkError, Process, free_port, returns_200, version
from .testbed import MAX_OPEN_FILES, NGINX_CONFIG

# All times are in seconds. New payments arrive from MARGIN before an event until MARGIN after it.
MARGIN = 5
CLIENT_TIMEOUT = 10
BACKOFF = (0.5, 1, 2)
MAX_BACKOFF = 4

GUNICORN = "gunicorn payments:wsgi --bind 127.0.0.1:{port} "
UVICORN = "uvicorn payments:asgi --limit-concurrency 20 --lifespan off --no-access-log --port {port}"

# Unlike config/nginx.conf, this does not tell oncegate whether a request has reached the API.
NGINX_SITE = """
  server {{
    listen 127.0.0.1:{port};
    if (-f {directory}/maintenance) {{ return 503; }}
    location / {{ proxy_pass http://127.0.0.1:{api}; }}
  }}
"""

ONCEGATE_CONFIG = """
server.listen = "127.0.0.1:{port}"
admin.listen = "127.0.0.1:{admin}"
upstream.url = {urls}
upstream.health_uri = "/health"
defaults.scope = ["forward-auth"]
defaults.forward_auth = {{ request = "GET /me", identity = "json:/id" }}
"""


class Deployment(contextlib.ExitStack):
    """An API and the proxies in front of it. Clients connect to `ports`, which belong to the last one started."""

    def __init__(self, options, event):
        super().__init__()
        self.options, self.event = options, event
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="oncegate-bench-")))
        # nginx's worker may run as another user, and has to find the maintenance file.
        self.directory.chmod(0o755)
        self.ports = self.api_ports = [free_port() for _ in range(event.addresses)]
        self.apis = []

    def start(self, name, arguments, port):
        environment = {"PYTHONPATH": APPS_DIR, "PAYMENT_SECONDS": str(self.event.payment_seconds)}
        process = Process(arguments, self.directory / f"{name}.out", env=environment, cwd=self.directory)
        self.callback(process.stop)
        process.wait_until(lambda: returns_200(f"http://127.0.0.1:{port}/health"), "become healthy")
        return process

    def start_api(self):
        self.apis = [
            self.start("api", [self.options.python, "-m", *self.event.server.format(port=port).split()], port)
            for port in self.api_ports
        ]

    def start_nginx(self):
        self.ports = [free_port() for _ in self.api_ports]
        sites = "".join(
            NGINX_SITE.format(port=port, directory=self.directory, api=api)
            for port, api in zip(self.ports, self.api_ports)
        )
        file = self.directory / "nginx.conf"
        file.write_text(
            NGINX_CONFIG.format(
                name="nginx", directory=self.directory, connections=1024, files=MAX_OPEN_FILES, http_config=sites
            )
        )
        self.start("nginx", ["nginx", "-p", self.directory, "-c", file], self.ports[0])

    def start_oncegate(self):
        urls = [f"http://127.0.0.1:{port}" for port in self.ports]
        self.ports = [free_port()]
        config = ONCEGATE_CONFIG.format(port=self.ports[0], admin=free_port(), urls=json.dumps(urls))
        (self.directory / "oncegate.toml").write_text(config)
        self.start("oncegate", [self.options.binary, "run"], self.ports[0])

    def restart(self, seconds, drain=0):
        """Fails the health check for `drain`, sends SIGTERM, and starts the API again `seconds` after that."""
        if drain:
            (self.directory / "check-fails").touch()
            time.sleep(drain)

        start_at = time.monotonic() + seconds
        for api in self.apis:
            api.stop()
        sleep_until(start_at)

        (self.directory / "check-fails").unlink(missing_ok=True)
        self.start_api()

    def fault(self, name, seconds):
        (self.directory / name).touch()
        time.sleep(seconds)
        (self.directory / name).unlink()

    def executions(self):
        return collections.Counter(map(int, (self.directory / "ledger").read_text().split()))

    def records_left(self):
        """Returns the number of records that need a person: those without a stored success."""
        listing = subprocess.check_output([self.options.binary, "keys", "list", "--format", "json"], cwd=self.directory)
        return sum(record.get("upstream_status") != 201 for record in json.loads(listing)["records"])


class Event(NamedTuple):
    title: str
    seconds: int
    cause: Callable[[Deployment], None]
    # None stands for 110% of the failures without oncegate.
    max_failed: int | None = None
    max_left: int = 15
    server: str = GUNICORN + "--workers 4"
    addresses: int = 1
    payments_per_second: int = 20
    payment_seconds: float = 0.05
    # False if only the health path is affected, so that no payment fails without oncegate.
    is_outage: bool = True


def deploy_by_the_guide(title, **options):
    return Event(title, 6, lambda api: api.restart(4, drain=2), max_failed=0, max_left=0, **options)


def broken_check(title, fault, max_failed=0, **options):
    return Event(title, 30, lambda api: api.fault(fault, 30), max_failed, max_left=0, is_outage=False, **options)


EVENTS = {
    "restart": Event("The API restarts in 6 s", 6, lambda api: api.restart(6), max_failed=15),
    "drain": deploy_by_the_guide("Its health check fails 2 s before a restart of 4 s"),
    "maintenance": Event("A maintenance page answers 503 for 60 s", 60, lambda api: api.fault("maintenance", 60)),
    "database": Event("Its database is down for 20 s", 20, lambda api: api.fault("database-down", 20)),
    "uvicorn": Event(
        "uvicorn with a concurrency limit of 20 restarts in 6 s",
        6,
        lambda api: api.restart(6),
        max_failed=15,
        server=UVICORN,
    ),
    "drain-slow": deploy_by_the_guide(
        "The second row, with payments of 500 ms and 30 threads",
        server=GUNICORN + "--threads 30",
        payment_seconds=0.5,
    ),
    "drain-busy": deploy_by_the_guide(
        "The second row, with 100 payments a second of 200 ms, and 60 threads",
        server=GUNICORN + "--threads 60",
        payments_per_second=100,
        payment_seconds=0.2,
    ),
    "check-flaps": broken_check("The check of a working API fails two times in five, for 30 s", "check-flaps"),
    "check-is-slow": broken_check(
        "The check takes 15 s, with five workers", "check-is-slow", server=GUNICORN + "--workers 5"
    ),
    "check-fails": broken_check(
        "The check fails on four working addresses with one worker each, at 40 payments a second",
        "check-fails",
        max_failed=15,
        server=GUNICORN + "--workers 1",
        addresses=4,
        payments_per_second=40,
    ),
}


class Result(NamedTuple):
    payments: int
    failed: int
    left: int
    duplicates: int


def sleep_until(moment):
    time.sleep(max(0, moment - time.monotonic()))


def attempt(port, number):
    # Each payment has its own customer, so its first attempt needs a lookup.
    headers = {"Authorization": f"Bearer customer-{number}", "Idempotency-Key": f"payment-{number}"}
    try:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=CLIENT_TIMEOUT)) as connection:
            connection.request("POST", f"/payments/{number}", headers=headers)
            response = connection.getresponse()
            response.read()
            return response.status == 201
    except (OSError, http.client.HTTPException):
        return False


def pauses(number, end):
    """Yields the pause before each attempt. A fifth of the clients never retry, and a fifth retry until `end`."""
    yield 0
    if number % 5 != 0:
        yield from BACKOFF
    while number % 5 == 4 and time.monotonic() < end:
        yield MAX_BACKOFF


def pay(port, number, end):
    for pause in pauses(number, end):
        time.sleep(pause)
        if attempt(port, number):
            return True
    return False


def send_payments(deployment, event):
    """Sends payments at a constant rate while `event` happens, and returns whether each has succeeded."""
    seconds = event.seconds + 2 * MARGIN
    count = seconds * event.payments_per_second
    started = time.monotonic()

    def cause_event():
        time.sleep(MARGIN)
        event.cause(deployment)

    with ThreadPoolExecutor(count + 1) as pool:
        causing = pool.submit(cause_event)
        payments = []
        for number in range(count):
            sleep_until(started + number / event.payments_per_second)
            port = deployment.ports[number % len(deployment.ports)]
            payments.append(pool.submit(pay, port, number, started + seconds))

        causing.result()
        return [payment.result() for payment in payments]


def measure(options, event, with_oncegate):
    with Deployment(options, event) as deployment:
        deployment.start_api()
        deployment.start_nginx()
        if with_oncegate:
            deployment.start_oncegate()

        results = send_payments(deployment, event)
        executions = deployment.executions()
        if any(succeeded and not executions[number] for number, succeeded in enumerate(results)):
            raise BenchmarkError("a client got a success for a payment that was not executed")

        return Result(
            payments=len(results),
            failed=results.count(False),
            left=deployment.records_left() if with_oncegate else 0,
            duplicates=sum(count - 1 for count in executions.values()),
        )


COLUMNS = [
    "Event",
    "Payments",
    "Failed without oncegate",
    "Failed with oncegate",
    "Target for failed",
    "Records left",
    "Target for left",
    "Duplicates",
]


def print_row(cells):
    print(f"| {' | '.join(cells)} |", flush=True)


def compare(options, event):
    """Prints the row of `event`, and returns whether it meets its targets."""
    direct = measure(options, event, with_oncegate=False)
    if event.is_outage and direct.failed == 0:
        raise BenchmarkError("no payment failed without oncegate, so the run shows nothing")
    proxied = measure(options, event, with_oncegate=True)

    max_failed = math.floor(direct.failed * 1.1) if event.max_failed is None else event.max_failed
    failures = [direct.failed, proxied.failed, max_failed]
    counts = [direct.payments, *failures, proxied.left, event.max_left, proxied.duplicates]
    print_row([event.title, *(f"{count:,}" for count in counts)])
    return proxied.failed <= max_failed and proxied.left <= event.max_left and proxied.duplicates == 0


def main():
    parser = argparse.ArgumentParser(prog="benches/deploy")
    parser.add_argument("--target", required=True)
    parser.add_argument("--binary", required=True, type=os.path.abspath)
    parser.add_argument("--build", default="custom binary", help="description of the binary, for the report")
    parser.add_argument("--event", action="append", choices=EVENTS)
    options = parser.parse_args()
    options.python = install_python(os.path.join(options.target, "bench-apps"))

    servers = ", ".join(f"{name} {version(options.python, '-m', name, '--version')}" for name in ("gunicorn", "uvicorn"))
    print(f"{datetime.date.today()}, {options.build}, {servers}, nginx {version('nginx', '-v')}\n")
    print_row(COLUMNS)
    print("|---" * len(COLUMNS) + "|")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        is_met = {name: compare(options, EVENTS[name]) for name in options.event or EVENTS}
    except BenchmarkError as error:
        sys.exit(str(error))

    missed = [name for name in is_met if not is_met[name]]
    if missed:
        sys.exit(f"missed the target: {', '.join(missed)}")


if __name__ == "__main__":
    main()
