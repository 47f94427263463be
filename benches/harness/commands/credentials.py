"""Compares the CPU of a credential in the body with that of the same credential in a header.

Takes about four minutes.
"""

import argparse
from contextlib import ExitStack
from dataclasses import replace

from harness.cli import add_rounds
from harness.client import Request
from harness.formats import FORMATS, Format
from harness.load import LARGE_BODY_CONNECTIONS, Load, Measurement, side_by_side
from harness.report import cpu_ratio, median, table
from harness.stores import Redis
from harness.testbed import PLAIN, Testbed
from harness.upstream import SMALL

TOKEN = "r:0123456789abcdef0123456789abcdef"
SIZES = {"1 KB": 1000, "1 MB": 1_000_000}


def request_for(body_format: Format, size: int, is_token_in_body: bool) -> Request:
    fields = body_format.fields(size)

    headers = {"Host": "api.test", "Content-Type": body_format.content_type, "X-User": "alice"}
    if is_token_in_body:
        fields["token"] = TOKEN
    else:
        headers["X-Token"] = TOKEN
    return replace(SMALL, headers=headers, body=body_format.encode(fields))


def settings_for(setting: str, field: str | None) -> dict[str, object]:
    """Returns the settings that take the token from `field`, or from its header if that is None."""
    settings: dict[str, object] = {"defaults.key.uniqueness": "caller"}
    if setting == "scope":
        return settings | {"defaults.scope": [field or "header:X-Token"]}

    # The trusted header replaces the token, so the fingerprint must omit it. A lookup would do the
    # same, but its own cost would hide that of the field.
    return settings | {
        "defaults.scope": ["trusted-header:X-User"],
        "defaults.caller_headers.from_body.X-Token": field,
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_rounds(parser, rounds=15, seconds=1)
    parser.add_argument("--redis", action="store_true", help="keep the records in Redis instead of in memory")


def main(options: argparse.Namespace) -> None:
    store = "Redis" if options.redis else "memory"
    print(f"Build: {options.build}. First executions in {store}. Medians of {options.rounds} rounds (range):\n")

    rows = []
    for label, size in SIZES.items():
        for name, body_format in FORMATS.items():
            for setting in ("scope", "from_body"):
                in_header, in_body = measure(setting, body_format, size, options)
                rows.append(
                    {
                        "body": f"{label} of {name}",
                        "setting": f"`{setting}`",
                        "CPU µs, header": median(in_header, "cpu"),
                        "CPU µs, body": median(in_body, "cpu"),
                        "relative": cpu_ratio(in_body, in_header),
                    }
                )
    print(table(rows))


def measure(setting: str, body_format: Format, size: int, options: argparse.Namespace) -> list[list[Measurement]]:
    """Returns the rounds with the token in a header, and those with it in the body."""
    with ExitStack() as stack:
        cases = []
        for field in (None, body_format.source_prefix + "token"):
            testbed = stack.enter_context(Testbed(options.binary))
            store = Redis(testbed) if options.redis else None
            proxy = testbed.oncegate(store, PLAIN | settings_for(setting, field))
            request = request_for(body_format, size, is_token_in_body=field is not None)
            cases.append((Load(options.seconds, request, connections=LARGE_BODY_CONNECTIONS), proxy))

        return side_by_side(cases, options.rounds)
