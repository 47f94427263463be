"""Measures the CPU that the access log, a key in the body and shadow mode add. Takes about two minutes."""

import argparse
from contextlib import ExitStack
from dataclasses import replace

from harness.cli import add_parts, add_rounds, run_parts
from harness.formats import FORMATS
from harness.load import LARGE_BODY_CONNECTIONS, Case, Keys, Load, Measurement, Totals, alternate, side_by_side
from harness.payment import PAYMENT, WITHOUT_LOOKUP
from harness.report import cpu_ratio, median, section, table
from harness.stores import Redis
from harness.testbed import PLAIN, Proxy, Testbed
from harness.upstream import UPLOAD

SIZES = {"1 KB": 1000, "60 KB": 60_000, "1 MB": 990_000}

# wrk can vary only a header, so that is a part of each key in the body, and makes it new.
IN_BODY: dict[str, object] = {"defaults.key.sources": [["header:Idempotency-Key", "json:/id"]]}
SHADOW: dict[str, object] = {"defaults.mode": "shadow"}
KEYS = {"in the body": IN_BODY, "shadow mode": SHADOW, "in the body, shadow mode": IN_BODY | SHADOW}


class RecordedLoad(Load):
    """Ends only when each request has a record, because shadow mode may parse a body after its response."""

    def send(self, server: Proxy, keys: Keys) -> Totals:
        store = server.store
        assert store
        before = store.count()
        totals: Totals = super().send(server, keys)
        server.process.wait_until(lambda: store.count() >= before + totals.requests, "record each request")
        return totals


def access_log(options: argparse.Namespace) -> str:
    # The cases take turns, because on a shared core the log's thread would be woken less often.
    with ExitStack() as stack:
        cases = {
            level: Case(start(stack, WITHOUT_LOOKUP | {"log.level": level}, options)) for level in ("warn", "info")
        }
        runs = alternate(cases, Load(options.seconds, PAYMENT), options.rounds)
    text: str = section("A usual payment", table([row("with the access log", runs["info"], runs["warn"])]))
    return text


def keys(options: argparse.Namespace) -> str:
    json = FORMATS["JSON"]
    normalized = PLAIN | {"defaults.fingerprint.body": "json", "defaults.reference": ["json:/id"]}

    rows = []
    for label, size in SIZES.items():
        body = json.encode(json.fields(size) | {"id": "event-1"})
        request = replace(UPLOAD.with_header("Content-Type", json.content_type), body=body)
        load = RecordedLoad(options.seconds, request, connections=LARGE_BODY_CONNECTIONS)

        with ExitStack() as stack:
            proxies = [start(stack, normalized | settings, options) for settings in ({}, *KEYS.values())]
            in_header, *others = side_by_side([(load, proxy) for proxy in proxies], options.rounds)
        rows += [row(f"{label}, {name}", runs, in_header) for name, runs in zip(KEYS, others, strict=True)]
    return section("JSON, relative to an enforced key in a header", table(rows))


PARTS = {"log": access_log, "keys": keys}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, PARTS)
    add_rounds(parser, rounds=15, seconds=1)


def main(options: argparse.Namespace) -> None:
    print(f"Build: {options.build}. First requests with Redis. Medians of {options.rounds} rounds (range).\n")
    for text in run_parts(PARTS, options):
        print(text)


def start(stack: ExitStack, settings: dict[str, object], options: argparse.Namespace) -> Proxy:
    testbed = stack.enter_context(Testbed(options.binary))
    proxy: Proxy = testbed.oncegate(Redis(testbed), settings)
    return proxy


def row(case: str, runs: list[Measurement], baseline: list[Measurement]) -> dict[str, object]:
    return {
        "case": case,
        "CPU µs": median(runs, "cpu"),
        "CPU µs, without": median(baseline, "cpu"),
        "relative": cpu_ratio(runs, baseline),
    }
