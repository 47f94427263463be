"""Measures the CPU that a setting adds: the access log, a key in the body, and shadow mode. Takes about three minutes."""

import argparse
from contextlib import ExitStack
from dataclasses import replace

from harness.cli import add_parts, add_rounds, run_parts
from harness.formats import FORMATS
from harness.load import LARGE_BODY_CONNECTIONS, Load, Measurement, side_by_side
from harness.payment import PAYMENT, WITHOUT_LOOKUP
from harness.report import cpu_ratio, median, section, table
from harness.stores import Redis
from harness.testbed import PLAIN, Testbed
from harness.upstream import SMALL

SIZES = {"1 KB": 1000, "60 KB": 60_000, "1 MB": 990_000}

# wrk can vary only a header, so that is a part of each key in the body, and makes it new.
IN_BODY = {"defaults.key.sources": [["header:Idempotency-Key", "json:/id"]]}
SHADOW = {"defaults.mode": "shadow"}
KEYS = {"in the body": IN_BODY, "shadow mode": SHADOW, "in the body, shadow mode": IN_BODY | SHADOW}


def access_log(options: argparse.Namespace) -> str:
    without, with_log = measure(
        Load(options.seconds, PAYMENT), [WITHOUT_LOOKUP | {"log.level": "warn"}, WITHOUT_LOOKUP], options
    )
    return section("A usual payment", table([row("with the access log", with_log, without)]))


def keys(options: argparse.Namespace) -> str:
    json = FORMATS["JSON"]
    normalized = PLAIN | {"defaults.fingerprint.body": "json", "defaults.reference": ["json:/id"]}

    rows = []
    for label, size in SIZES.items():
        body = json.encode(json.fields(size) | {"id": "event-1"})
        request = replace(SMALL.with_header("Content-Type", json.content_type), body=body)
        load = Load(options.seconds, request, connections=LARGE_BODY_CONNECTIONS)

        in_header, *others = measure(load, [normalized | settings for settings in ({}, *KEYS.values())], options)
        rows += [row(f"{label}, {name}", runs, in_header) for name, runs in zip(KEYS, others, strict=True)]
    return section("JSON, relative to an enforced key in a header", table(rows))


PARTS = {"log": access_log, "keys": keys}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, PARTS)
    add_rounds(parser, rounds=15, seconds=2)


def main(options: argparse.Namespace) -> None:
    print(f"Build: {options.build}. First requests with Redis. Medians of {options.rounds} rounds (range).\n")
    for text in run_parts(PARTS, options):
        print(text)


def measure(load: Load, variants: list[dict[str, object]], options: argparse.Namespace) -> list[list[Measurement]]:
    """Returns the rounds of each variant of the settings."""
    with ExitStack() as stack:
        testbeds = [stack.enter_context(Testbed(options.binary)) for _ in variants]
        proxies = [bed.oncegate(Redis(bed), settings) for bed, settings in zip(testbeds, variants, strict=True)]
        return side_by_side([(load, proxy) for proxy in proxies], options.rounds)


def row(case: str, runs: list[Measurement], baseline: list[Measurement]) -> dict[str, object]:
    return {
        "case": case,
        "CPU µs": median(runs, "cpu"),
        "CPU µs, without": median(baseline, "cpu"),
        "relative": cpu_ratio(runs, baseline),
    }
