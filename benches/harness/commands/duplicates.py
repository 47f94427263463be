"""Times `keys duplicates` beside `keys list --search`, and compares the CPU of shadow mode with another build's.

Fails if a median misses its target.
"""

import argparse
import json
import os
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

from harness import BenchmarkError
from harness.cli import add_number, add_parts, add_rounds, log, run_parts
from harness.client import Request
from harness.load import Load
from harness.oncegate import Oncegate
from harness.payment import PAYMENT, WITHOUT_LOOKUP
from harness.report import MIB, ratio, section, spread, table
from harness.stores import STORES, Store
from harness.testbed import PLAIN, Testbed
from harness.upstream import SMALL

from .bodies import measure, row

# Two runs of one command differ by about this much.
MAX_LISTING_RATIO = 1.05
MAX_ENFORCED_RATIO = 1.03
MAX_SHADOW_RATIO = 1.1

WANTED = "wanted-order"
SETTINGS = PLAIN | {
    "defaults.reference": ["key"],
    "route": [{"name": "shadow", "path": SMALL.path, "when": ["header:X-Shadow=1"], "mode": "shadow"}],
}
DUPLICATES = ("keys", "duplicates")
SEARCH = ("keys", "list", "--search", WANTED)


@dataclass
class Run:
    seconds: float
    peak_mib: float


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, PARTS)
    add_number(parser, "--records", 100_000, "the number of other records")
    add_number(parser, "--duplicates", 1_000, "the number of duplicates, and of records that the search finds")
    add_rounds(parser, rounds=15, seconds=1)
    parser.add_argument("--against", type=os.path.abspath, metavar="PATH", help="the other binary, for `requests`")


def main(options: argparse.Namespace) -> None:
    print(f"Build: {options.build}. Medians of {options.rounds} rounds (range).\n")
    for text in run_parts(PARTS, options):
        print(text)


def listing(options: argparse.Namespace) -> str:
    rows, medians = [], []
    for kind in STORES:
        log(f"timing the listings on {kind.name}")
        with Testbed(options.binary) as testbed:
            instance = fill(testbed, kind(testbed), options)
            rounds = [
                [run(testbed, instance, command, options.duplicates) for command in (DUPLICATES, SEARCH)]
                for _ in range(options.rounds)
            ]

        own, search = ([runs[index].seconds for runs in rounds] for index in (0, 1))
        own_peak, search_peak = (max(runs[index].peak_mib for runs in rounds) for index in (0, 1))
        medians += [statistics.median(a / b for a, b in zip(own, search, strict=True)), own_peak / search_peak]
        rows.append(
            {
                "Store": kind.name,
                "`keys duplicates`, s": spread(own, decimals=2),
                "`keys list --search`, s": spread(search, decimals=2),
                "Ratio": ratio(own, search),
                "Peak MiB": f"{own_peak:.1f} and {search_peak:.1f}",
            }
        )

    scope = f"Each finds {options.duplicates:,} rows, beside {options.records:,} other records."
    text: str = section("Listing", scope, table(rows))
    if max(medians) > MAX_LISTING_RATIO:
        raise BenchmarkError(f"missed the target: no more time or memory than the search\n{text}")
    return text


def fill(testbed: Testbed, store: Store, options: argparse.Namespace) -> Oncegate:
    first = testbed.oncegate(store, SETTINGS)
    SMALL.with_key("other-order").fetch(first.port)
    first.process.stop()
    store.copy_record(options.records - 1)

    proxy = testbed.oncegate(store, SETTINGS)
    instance: Oncegate = proxy.instance
    for number in range(options.duplicates):
        # The upstream answers without reading a body, and shadow mode might then not observe the request.
        request = replace(SMALL, body="").with_key(f"{WANTED}-{number}")
        repeated = request.with_header("X-Shadow", "1")
        for one in (request, repeated, repeated):
            one.fetch(proxy.port)

    def has_all() -> bool:
        return instance.command(*DUPLICATES).count(WANTED) >= int(options.duplicates)

    instance.process.wait_until(has_all, "store all duplicates")
    return instance


def run(testbed: Testbed, instance: Oncegate, command: Sequence[str], rows: int) -> Run:
    started = time.monotonic()
    process = testbed.start([instance.binary, *command, "--config", instance.file])
    peak = 0
    while process.is_running():
        peak = max(peak, process.peak_memory())
        time.sleep(0.005)
    seconds = time.monotonic() - started

    if process.log.read_text().count(WANTED) != rows:
        raise BenchmarkError(f"{' '.join(command)} did not print {rows} rows: {process.last_output()}")
    return Run(seconds, peak / MIB)


def requests(options: argparse.Namespace) -> str:
    if not options.against:
        raise BenchmarkError("the part `requests` needs --against")

    def form(length: int) -> Request:
        request: Request = SMALL.with_header("Content-Type", "application/x-www-form-urlencoded")
        return replace(request, body="order=1&note=".ljust(length, "x"))

    shadow = {"defaults.mode": "shadow", "defaults.reference": ["json:/order", "form:order"]}
    order = replace(SMALL.with_header("Content-Type", "application/json"), body=json.dumps({"order": 1}))
    cases = {
        "a usual payment, enforced": (PAYMENT, WITHOUT_LOOKUP, MAX_ENFORCED_RATIO),
        "JSON in shadow mode": (order, PLAIN | shadow, MAX_SHADOW_RATIO),
        "a form of 300 bytes in shadow mode": (form(300), PLAIN | shadow, MAX_SHADOW_RATIO),
        "a form of 60 kB in shadow mode": (form(60_000), PLAIN | shadow, MAX_SHADOW_RATIO),
    }

    rows, slower = [], []
    for name, (request, settings, limit) in cases.items():
        own, other = measure(Load(options.seconds, request), settings, options, has_redis=True)
        rows.append(row(name, own, other))
        if statistics.median(a.cpu / b.cpu for a, b in zip(own, other, strict=True)) > limit:
            slower.append(name)

    text: str = section("First requests with Redis", table(rows))
    if slower:
        raise BenchmarkError(f"missed the target for {', '.join(slower)}\n\n{text}")
    return text


PARTS = {"listing": listing, "requests": requests}
