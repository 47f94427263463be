"""Times the console's search for `5` in Chromium, among orders that have their UUID key as a second reference.

Fails if the median search takes a second or more, misses the order, or lists more than 100 others.
"""

import argparse
import json
import statistics
import uuid
from dataclasses import dataclass, replace
from pathlib import Path

from harness import BenchmarkError
from harness.apps import APPS, INSTALLED
from harness.cli import log, positive_integer
from harness.oncegate import ADMIN_TOKEN
from harness.processes import run
from harness.report import table
from harness.stores import Embedded
from harness.testbed import PLAIN, Testbed
from harness.upstream import SMALL

ORDER = "5"
MAX_SECONDS = 1
MAX_ROWS = 101

# The browser is driven with the packages of the tests.
NODE_MODULES = INSTALLED.parent / "compat/node/node_modules"


@dataclass(frozen=True)
class Result:
    seconds: float
    references: list[str]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--orders",
        nargs="+",
        type=positive_integer,
        default=[150, 1_500],
        metavar="N",
        help="the numbers of orders (default: 150 1500)",
    )


def main(options: argparse.Namespace) -> None:
    results = {count: measure(options.binary, count) for count in options.orders}

    rows = [
        {"Orders": count, "Rows": len(result.references), "Seconds": f"{result.seconds:.2f}"}
        for count, result in results.items()
    ]
    print(f"Build: {options.build}.\n")
    print(table(rows))

    for result in results.values():
        if result.seconds >= MAX_SECONDS or result.references[:1] != [ORDER] or len(result.references) > MAX_ROWS:
            raise BenchmarkError(f"missed the target: under {MAX_SECONDS} s, the order first, at most {MAX_ROWS} rows")


def measure(binary: Path, count: int) -> Result:
    log(f"measuring {count:,} orders")
    settings = PLAIN | {"defaults.reference": ["json:/order", "key"]}

    with Testbed(binary) as testbed:
        instance = testbed.oncegate(Embedded(testbed), settings).instance
        for order in range(1, count + 1):
            request = replace(SMALL, body=json.dumps({"order": str(order)}))
            request.with_key(str(uuid.uuid4())).fetch(instance.port)

        url = f"http://127.0.0.1:{instance.admin_port}/ui"
        output = run("env", f"NODE_PATH={NODE_MODULES}", "node", APPS / "search.js", url, ADMIN_TOKEN, ORDER)

    measured = json.loads(output)
    return Result(statistics.median(measured["seconds"]), measured["references"])
