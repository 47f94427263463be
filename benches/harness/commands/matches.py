"""Measures the CPU that patterns take on the only worker thread, and in the whole process.

Fails if the worker spends more than 20 ms on a request.
"""

import argparse
import json
from dataclasses import dataclass, replace
from pathlib import Path

from harness import BenchmarkError
from harness.cli import add_number, log
from harness.client import Request
from harness.report import table
from harness.testbed import PLAIN, Testbed
from harness.upstream import LARGE_1M, LARGE_64K, SMALL

MAX_WORKER_MS = 20


@dataclass(frozen=True)
class Case:
    name: str
    settings: dict[str, object]
    request: Request


def on_response(pattern: str, size: str, request: Request) -> Case:
    return Case(f"`{pattern}`, response of {size}", {"defaults.outcome.unknown_if": [f"body~={pattern}"]}, request)


def on_request(length: int) -> Case:
    routes = [{"name": f"r{n}", "path": SMALL.path, "when": [f"json:/note~=.*(pay|refund)-{n}"]} for n in range(100)]
    request = replace(SMALL, body=json.dumps({"note": "x" * length}))
    return Case(f"100 routes with patterns, value of {length:,} bytes", {"route": routes}, request)


CASES = [
    on_response("(?i).*(exception|fatal error).*", "200 bytes", SMALL),
    on_response("(?i).*(exception|fatal error).*", "1 MiB", LARGE_1M),
    on_response(".*x.{500}!", "200 bytes", SMALL),
    on_response(".*x.{500}!", "64 KiB", LARGE_64K),
    on_request(20),
    on_request(15_000),
]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_number(parser, "--requests", 20, "the number of requests in each case")


def main(options: argparse.Namespace) -> None:
    rows = []
    longest_ms = 0.0
    for case in CASES:
        worker_ms, process_ms = measure(options.binary, case, options.requests)
        rows.append({"Case": case.name, "Worker ms": f"{worker_ms:.2f}", "Process ms": f"{process_ms:.2f}"})
        longest_ms = max(longest_ms, worker_ms)

    print(f"Build: {options.build}.\n")
    print(table(rows).replace("exception|", r"exception\|"))

    if longest_ms > MAX_WORKER_MS:
        raise BenchmarkError(f"missed the target: at most {MAX_WORKER_MS} ms on the worker")


def measure(binary: Path, case: Case, requests: int) -> tuple[float, float]:
    """Returns the milliseconds of CPU per request: of the worker, and of all threads."""
    log(f"measuring {case.name}")

    with Testbed(binary) as testbed:
        instance = testbed.oncegate(None, PLAIN | case.settings).instance
        process = instance.process

        worker_before, process_before = process.main_thread_cpu(), process.cpu()
        for number in range(requests):
            case.request.with_key(f"k{number}").fetch(instance.port)

        worker, total = process.main_thread_cpu() - worker_before, process.cpu() - process_before
        return worker / 1e3 / requests, total / 1e3 / requests
