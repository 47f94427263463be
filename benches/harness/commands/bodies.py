"""Compares the CPU of two builds, for the usual payment and for other bodies. Takes about six minutes."""

import argparse
import json
import os
import statistics
from contextlib import ExitStack
from dataclasses import replace

from harness import BenchmarkError
from harness.cli import add_parts, add_rounds, run_parts
from harness.formats import FORMATS, Format
from harness.load import LARGE_BODY_CONNECTIONS, Load, Measurement, Workload, side_by_side
from harness.payment import PAYMENT, WITHOUT_LOOKUP
from harness.report import cpu_ratio, median, section, table
from harness.stores import Redis
from harness.testbed import PLAIN, Testbed
from harness.upstream import SMALL

SIZES = {"100 B": 100, "10 KB": 10_000, "1 MB": 990_000}

# Two runs of one build differ by about this much.
MAX_RATIO = 1.03


def encode_nested(fields: dict[str, str]) -> str:
    """Returns indented JSON with unsorted members, numbers and escapes."""
    items = [{"sku": name, "note": '\u00e9 "x"\n', "price": [12.5, None]} for name in fields]
    return json.dumps({"order": {"id": fields.get("id"), "items": items}}, indent=1)


# Each has the `fingerprint.body` that normalizes it.
BODIES = {name: (body_format, name.lower()) for name, body_format in FORMATS.items()} | {
    "nested JSON": (Format("application/json", "json:/order/", encode_nested), "json")
}


def payment(options: argparse.Namespace) -> str:
    rows = []
    for workload in (Workload.FIRST, Workload.REPLAY):
        own, other = measure(Load(options.seconds, PAYMENT, workload), WITHOUT_LOOKUP, options, has_redis=True)
        rows.append(row(workload, own, other))
    return section("A usual payment with Redis", table(rows))


def formats(options: argparse.Namespace) -> str:
    rows, slower = [], []
    for label, size in SIZES.items():
        for name, (body_format, normalization) in BODIES.items():
            body = body_format.encode(body_format.fields(size) | {"id": "order-1"})
            request = replace(SMALL.with_header("Content-Type", body_format.content_type), body=body)
            reference = body_format.source_prefix + "id"
            settings = {"defaults.reference": [reference], "defaults.fingerprint.body": normalization}

            load = Load(options.seconds, request, connections=LARGE_BODY_CONNECTIONS)
            own, other = measure(load, PLAIN | settings, options)
            rows.append(row(f"{label} of {name}", own, other))
            if statistics.median(a.cpu / b.cpu for a, b in zip(own, other, strict=True)) > MAX_RATIO:
                slower.append(f"{label} of {name}")

    text = section("First executions in memory, with a normalized body and a reference", table(rows))
    if slower:
        raise BenchmarkError(f"this build is slower for {', '.join(slower)}\n\n{text}")
    return text


PARTS = {"payment": payment, "formats": formats}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, PARTS)
    add_rounds(parser, rounds=15, seconds=1)
    parser.add_argument("--against", type=os.path.abspath, metavar="PATH", required=True, help="the other binary")


def main(options: argparse.Namespace) -> None:
    print(f"Build: {options.build}. Medians of {options.rounds} rounds (range).\n")
    for text in run_parts(PARTS, options):
        print(text)


def measure(
    load: Load, settings: dict[str, object], options: argparse.Namespace, has_redis: bool = False
) -> list[list[Measurement]]:
    """Returns the rounds of this build, and those of the other."""
    with ExitStack() as stack:
        cases = []
        for binary in (options.binary, options.against):
            testbed = stack.enter_context(Testbed(binary))
            cases.append((load, testbed.oncegate(Redis(testbed) if has_redis else None, settings)))

        return side_by_side(cases, options.rounds)


def row(request: str, own: list[Measurement], other: list[Measurement]) -> dict[str, object]:
    return {
        "request": request,
        "CPU µs, this build": median(own, "cpu"),
        "CPU µs, the other": median(other, "cpu"),
        "relative": cpu_ratio(own, other),
    }
