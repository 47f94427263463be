"""Measures `oncegate migrate` from the embedded store to PostgreSQL and to Redis.

Fails if it misses a target. Takes about five minutes, and 5 GB on the disk.
"""

import shutil
import time
from dataclasses import dataclass

from harness import BenchmarkError
from harness.cli import add_number, add_rounds, log
from harness.load import CONNECTIONS, Load
from harness.oncegate import format_settings
from harness.report import MIB, median, table
from harness.stores import Embedded, Postgres, Redis
from harness.testbed import Testbed
from harness.upstream import LARGE_1M, SMALL

# The targets are the rate of small copies relative to that of first executions, and the peak memory.
MIN_RATIO = 0.5
MAX_MEMORY_MIB = 200

DESTINATIONS = (Postgres, Redis)
SETTINGS = {"defaults.max_response_body": "2MiB", "log.level": "error"}


@dataclass
class Result:
    destination: str
    records: int
    response_bytes: int
    seconds: float
    peak_mib: float
    # The destination's first executions per second, if they were measured for this response.
    baseline: float | None = None

    @property
    def rate(self):
        return self.records / self.seconds

    def meets_targets(self):
        is_fast = self.baseline is None or self.rate >= MIN_RATIO * self.baseline
        return is_fast and self.peak_mib < MAX_MEMORY_MIB

    def row(self):
        return {
            "Destination": self.destination,
            "Records": self.records,
            "Response bytes": self.response_bytes,
            "Seconds": f"{self.seconds:.1f}",
            "Copies/s": self.rate,
            "First executions/s": self.baseline or "",
            "Ratio": f"{self.rate / self.baseline:.2f}" if self.baseline else "",
            "Peak MiB": self.peak_mib,
        }


class Source:
    """An embedded store with the record of `request`, and copies of it under random IDs."""

    def __init__(self, testbed, request, records):
        self.testbed = testbed
        self.request = request.with_key("the-original")
        self.records = records
        self.store = Embedded(testbed)

        proxy = testbed.oncegate(self.store, SETTINGS)
        self.response = self.request.fetch(proxy.port)
        proxy.process.stop()
        self.store.copy_record(records - 1)

    def migrate_to(self, destination, baseline=None):
        log(f"copying {self.records:,} records to {destination.name}")
        # A store can be moved only once, so each destination gets its own copy.
        copy = shutil.copy(self.store.file, self.testbed.new_path("copy.db"))
        settings = SETTINGS | {"upstream.url": self.testbed.upstream.url, "store.url": destination.url}
        config = self.testbed.write("migrate.toml", format_settings(settings))

        started = time.monotonic()
        process = self.testbed.start([self.testbed.binary, "migrate", "--from", f"file:{copy}", "--config", config])
        peak = 0
        while process.is_running():
            peak = max(peak, process.peak_memory())
            time.sleep(0.1)
        seconds = time.monotonic() - started

        copy.unlink()
        if process.child.returncode != 0 or f"copied {self.records} record" not in process.last_output():
            raise BenchmarkError(f"the migration failed: {process.last_output()}")
        self.check_replay(destination)

        return Result(destination.name, self.records, len(self.response), seconds, peak / MIB, baseline)

    def check_replay(self, destination):
        proxy = self.testbed.oncegate(destination, SETTINGS)
        before = proxy.upstream.requests()
        response = self.request.fetch(proxy.port)
        proxy.process.stop()

        if response != self.response or proxy.upstream.requests() != before:
            raise BenchmarkError("the copied record was not replayed")


def add_arguments(parser):
    add_number(parser, "--records", 1_000_000, "the number of records with a 200-byte response")
    add_number(parser, "--large-records", 500, "the number with a 1 MiB response, which are copied separately")
    add_rounds(parser, rounds=3, seconds=5)


def main(options):
    rates = {store: first_execution_rate(store, options) for store in DESTINATIONS}

    with Testbed(options.binary) as testbed:
        source = Source(testbed, SMALL, options.records)
        results = [source.migrate_to(store(testbed), rates[store]) for store in DESTINATIONS]

    with Testbed(options.binary) as testbed:
        source = Source(testbed, LARGE_1M, options.large_records)
        results += [source.migrate_to(store(testbed)) for store in DESTINATIONS]

    print(f"Build: {options.build}. First executions use {CONNECTIONS} connections.\n")
    print(table([result.row() for result in results]))
    if not all(result.meets_targets() for result in results):
        raise BenchmarkError(f"missed a target: a ratio of at least {MIN_RATIO}, in less than {MAX_MEMORY_MIB} MiB")


def first_execution_rate(store, options):
    """Returns the median rate on an empty and idle store, which is when it is fastest."""
    with Testbed(options.binary) as testbed:
        proxy = testbed.oncegate(store(testbed), SETTINGS)
        return median([Load(options.seconds).measure(proxy) for _ in range(options.rounds)], "rate")
