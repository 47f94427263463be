"""Measures the size of a usual payment's record, and the CPU that each encoding of it takes.

Takes about seven minutes. The sizes depend neither on the build nor on the machine's load.
"""

import functools

from harness.cli import add_number, add_parts, add_rounds, run_parts
from harness.load import Case, Load, alternate
from harness.payment import PAYMENT, WITHOUT_LOOKUP
from harness.report import cpu_ratio, median, section, table
from harness.stores import Embedded, Postgres, Redis, Store
from harness.testbed import Testbed

ENCODINGS = {
    "unencrypted": WITHOUT_LOOKUP | {"store.encryption_key": None},
    "encrypted": WITHOUT_LOOKUP,
    "encrypted and compressed": WITHOUT_LOOKUP | {"store.compress_encrypted": True},
}


def add_arguments(parser):
    add_parts(parser, PARTS)
    add_rounds(parser, rounds=21, seconds=1)
    add_number(parser, "--records", 50_000, "the least number of records in each encoding")


def main(options):
    print(f"Build: {options.build}. Medians of {options.rounds} rounds (range):\n")
    for text in run_parts(PARTS, options):
        print(text)


def measure_store(store, options):
    load = Load(options.seconds, PAYMENT)

    with Testbed(options.binary) as testbed:
        proxies = {name: testbed.oncegate(store(testbed), settings) for name, settings in ENCODINGS.items()}
        empty_sizes = {name: proxy.store.size() for name, proxy in proxies.items()}
        runs = alternate({name: Case(proxy) for name, proxy in proxies.items()}, load, options.rounds)

        sizes, shares = {}, {}
        for name, proxy in proxies.items():
            written = sum(run.requests for run in runs[name])
            while written < options.records:
                written += load.measure(proxy).requests

            proxy.process.stop()
            sizes[name] = (proxy.store.size() - empty_sizes[name]) / proxy.store.count()
            shares[name] = counted_share(proxy.store)

    rows = [
        {
            "": name,
            "bytes per record": sizes[name],
            "size relative to unencrypted": f"{sizes[name] / sizes['unencrypted']:.2f}",
            **shares[name],
            "CPU µs": median(runs[name], "cpu"),
            "CPU relative to unencrypted": cpu_ratio(runs[name], runs["unencrypted"]),
            "CPU relative to encrypted": cpu_ratio(runs[name], runs["encrypted"]),
            "store CPU µs": median(runs[name], "store_cpu"),
        }
        for name in ENCODINGS
    ]
    return section(store.name, table(rows))


def counted_share(store: Store) -> dict[str, str]:
    """Returns a cell only for PostgreSQL, whose limit applies to an estimate instead of the measured size."""
    if not isinstance(store, Postgres):
        return {}

    counted = int(store.sql("SELECT oncegate.estimate_size(0)"))
    return {"share that `store.max_size` counts": f"{counted / store.size():.2f}"}


PARTS = {
    "redis": functools.partial(measure_store, Redis),
    "postgres": functools.partial(measure_store, Postgres),
    "embedded": functools.partial(measure_store, Embedded),
}
