"""Counts the payments that fail during a deploy or an outage, with and without oncegate.

The API is a real gunicorn or uvicorn behind nginx. Fails if oncegate misses a target, or allows a
duplicate or a false success. Takes thirteen minutes.
"""

import datetime
import math
from dataclasses import dataclass

from harness import BenchmarkError
from harness.apps import PYTHON
from harness.cli import add_parts, log
from harness.processes import version
from harness.report import table

from .clients import send_payments
from .deployment import Deployment
from .events import EVENTS, Event


@dataclass
class Counts:
    payments: int
    failed: int
    left: int
    duplicates: int


@dataclass
class Comparison:
    event: Event
    direct: Counts
    proxied: Counts

    @property
    def max_failed(self):
        if self.event.max_failed is None:
            return math.floor(self.direct.failed * 1.1)
        return self.event.max_failed

    def meets_targets(self):
        counts = self.proxied
        return counts.failed <= self.max_failed and counts.left <= self.event.max_left and counts.duplicates == 0

    def row(self):
        return {
            "Event": self.event.title,
            "Payments": self.direct.payments,
            "Failed without oncegate": self.direct.failed,
            "Failed with oncegate": self.proxied.failed,
            "Target for failed": self.max_failed,
            "Records left": self.proxied.left,
            "Target for left": self.event.max_left,
            "Duplicates": self.proxied.duplicates,
        }


def add_arguments(parser):
    add_parts(parser, EVENTS)


def main(options):
    results = {name: compare(EVENTS[name], options.binary) for name in options.only or EVENTS}

    servers = ", ".join(f"{name} {version(PYTHON, '-m', name, '--version')}" for name in ("gunicorn", "uvicorn"))
    print(f"{datetime.date.today()}, {options.build}, {servers}, nginx {version('nginx', '-v')}\n")
    print(table([result.row() for result in results.values()]))

    missed = [name for name, result in results.items() if not result.meets_targets()]
    if missed:
        raise BenchmarkError(f"missed the target: {', '.join(missed)}")


def compare(event, binary):
    direct = measure(event, binary=None)
    if event.is_outage and direct.failed == 0:
        raise BenchmarkError("no payment failed without oncegate, so the run shows nothing")

    proxied = measure(event, binary)
    log(f"{event.title}: {proxied.failed} failed with oncegate, and {direct.failed} without")
    return Comparison(event, direct, proxied)


def measure(event, binary):
    """Without a `binary`, the clients connect to nginx."""
    with Deployment(event.api) as deployment:
        deployment.start_api()
        deployment.start_nginx()
        if event.has_redis:
            deployment.start_redis()
        if binary:
            deployment.start_oncegate(binary)

        results = send_payments(deployment, event)
        executions = deployment.executions()
        if any(succeeded and not executions[number] for number, succeeded in enumerate(results)):
            raise BenchmarkError("a client got a success for a payment that was not executed")

        return Counts(
            payments=len(results),
            failed=results.count(False),
            left=deployment.records_left() if binary else 0,
            duplicates=sum(count - 1 for count in executions.values()),
        )
