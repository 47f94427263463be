"""Compares the CPU of a lookup by POST with that of one by GET. Takes about a minute."""

import argparse
from contextlib import ExitStack
from dataclasses import replace

from harness.cli import add_rounds
from harness.load import Load, Measurement, side_by_side
from harness.report import cpu_ratio, median, table
from harness.testbed import PLAIN, Testbed
from harness.upstream import SMALL

# The lengths of a session ID and of a large JWT, which the POST repeats in its body.
TOKEN_LENGTHS = (32, 4000)

BY_GET: dict[str, object] = {"request": "GET /me", "identity": "json:/id"}
BY_POST = BY_GET | {
    "request": "POST /me",
    "body": {"id": 1, "method": "whoami", "params": {"token": "{header:Authorization}"}},
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_rounds(parser, rounds=15, seconds=1)


def main(options: argparse.Namespace) -> None:
    print(f"Build: {options.build}. First executions in memory. Medians of {options.rounds} rounds (range):\n")

    rows = []
    for length in TOKEN_LENGTHS:
        by_get, by_post = measure(length, options)
        rows.append(
            {
                "bytes of token": str(length),
                "CPU µs, GET": median(by_get, "cpu"),
                "CPU µs, POST": median(by_post, "cpu"),
                "relative": cpu_ratio(by_post, by_get),
            }
        )
    print(table(rows))


def measure(token_length: int, options: argparse.Namespace) -> list[list[Measurement]]:
    """Returns the rounds with a lookup by GET, and those with one by POST."""
    request = replace(SMALL, headers=SMALL.headers | {"Authorization": "Bearer " + "a" * token_length})

    with ExitStack() as stack:
        cases = []
        for lookup in (BY_GET, BY_POST):
            testbed = stack.enter_context(Testbed(options.binary))
            settings = {"defaults.scope": ["forward-auth"], "defaults.forward_auth": lookup}
            proxy = testbed.oncegate(None, PLAIN | settings)
            cases.append((Load(options.seconds, request), proxy))

        return side_by_side(cases, options.rounds)
