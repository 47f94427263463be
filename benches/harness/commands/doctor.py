"""Times `doctor` on a running instance with many routes, whose embedded store has one unknown outcome.

Fails if it omits that outcome, or if a route of the largest file takes over twice as long as one of the smallest.
"""

import argparse
import statistics
import time
from pathlib import Path

from harness import BenchmarkError
from harness.cli import log, positive_integer
from harness.oncegate import Oncegate
from harness.report import table
from harness.stores import Embedded
from harness.testbed import PLAIN, Testbed

MAX_SLOWDOWN = 2
ROUNDS = 5


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--routes",
        nargs="+",
        type=positive_integer,
        default=[1_000, 10_000],
        metavar="N",
        help="the numbers of routes (default: 1000 10000)",
    )


def main(options: argparse.Namespace) -> None:
    results = {count: measure(options.binary, count) for count in sorted(options.routes)}

    print(f"Build: {options.build}.\n")
    print(table([{"Routes": count, "`doctor` seconds": f"{seconds:.2f}"} for count, seconds in results.items()]))

    per_route = [seconds / count for count, seconds in results.items()]
    if per_route[-1] > MAX_SLOWDOWN * per_route[0]:
        raise BenchmarkError(f"missed the target: at most {MAX_SLOWDOWN} times as long for each route")


def measure(binary: Path, count: int) -> float:
    log(f"measuring {count:,} routes")
    routes = [{"name": f"r{n}", "path": f"/v1/r{n}"} for n in range(count)]

    with Testbed(binary) as testbed:
        instance: Oncegate = testbed.oncegate(Embedded(testbed), PLAIN | {"route": routes}).instance
        # The upstream closes the connection without a response.
        with testbed.upstream.holding(instance.port, ["lost"]):
            pass

        counted = 'oncegate_unknown_records{route="_defaults"} 1'
        instance.process.wait_until(lambda: counted in instance.admin("/metrics"), "count the outcome")
        return statistics.median(time_doctor(instance) for _ in range(ROUNDS))


def time_doctor(instance: Oncegate) -> float:
    started = time.monotonic()
    output = instance.command("doctor")
    seconds = time.monotonic() - started

    if "1 unresolved" not in output:
        raise BenchmarkError(f"`doctor` omitted the unknown outcome:\n{output}")
    return seconds
