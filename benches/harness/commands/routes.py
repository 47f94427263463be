"""Times `check`, and `reload` of a running instance, with many routes that each have their own `scope`.

Each reload applies a changed `retention`. Fails if the median of either command is a second or more.
"""

import argparse
import statistics
from pathlib import Path

from harness import BenchmarkError
from harness.cli import add_numbers, log
from harness.oncegate import Oncegate, format_settings
from harness.report import table
from harness.stores import Embedded
from harness.testbed import PLAIN, Testbed

MAX_SECONDS = 1
ROUNDS = 5


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_numbers(parser, "--routes", [1_000, 10_000], "the numbers of routes")


def main(options: argparse.Namespace) -> None:
    results = {count: measure(options.binary, count) for count in options.routes}

    rows = [
        {"Routes": count} | {f"`{name}` seconds": f"{seconds:.2f}" for name, seconds in times.items()}
        for count, times in results.items()
    ]
    print(f"Build: {options.build}.\n")
    print(table(rows))

    if any(seconds >= MAX_SECONDS for times in results.values() for seconds in times.values()):
        raise BenchmarkError(f"missed the target: less than {MAX_SECONDS} s")


def measure(binary: Path, count: int) -> dict[str, float]:
    log(f"measuring {count:,} routes")
    routes = [{"name": f"r{n}", "path": f"/v1/{{n}}:verb{n}", "scope": [f"header:X-Tenant-{n}"]} for n in range(count)]

    with Testbed(binary) as testbed:
        instance: Oncegate = testbed.oncegate(Embedded(testbed), PLAIN | {"route": routes}).instance
        return {command: median_seconds(instance, command) for command in ("check", "reload")}


def median_seconds(instance: Oncegate, command: str) -> float:
    times = []
    for hours in range(25, 25 + ROUNDS):
        instance.file.write_text(format_settings(instance.settings | {"defaults.retention": f"{hours}h"}))

        times.append(instance.time_command(command))
    return statistics.median(times)
