"""Measures each store while it fills through HTTP, and while its records expire."""

import math
import os
import re
import time

from harness import BenchmarkError
from harness.cli import log
from harness.load import CONNECTIONS, Load
from harness.report import MIB
from harness.stores import STORES
from harness.testbed import Testbed

from .tables import dated_section, load_cells

# More connections make larger batches, which fill a store sooner.
FILL_CONNECTIONS = 256
FILL_SECONDS = 5
# The time allowed for the second half of the records, relative to the time that the first half took.
FILL_MARGIN = 1.8
# In seconds. It must exceed the testbed's `max_execution`.
MIN_RETENTION = 21
# Deletion comes in bursts, so the run during expiry is this many times as long as the others.
EXPIRY_FACTOR = 3


def records(options):
    seconds = options.rounds * options.seconds
    rows = []
    for store in STORES:
        # Each store has its own testbed, so that its background work ends before the next is measured.
        with Testbed(options.binary) as testbed:
            rows += Growth(testbed.oncegate(store(testbed))).measure(options.records, seconds)

    method = (
        f"one instance with one worker, on {os.cpu_count()} cores that it shares with the store, the upstream and the "
        f"load generator. Every record comes from an HTTP request with a 200-byte response. {FILL_CONNECTIONS} "
        f"connections fill the store, and each row is one run of first executions on {CONNECTIONS} connections, for "
        f"{seconds} s. The second half of the records start to expire once the store is full, as fast as they were "
        f"written, and the last row covers the first {EXPIRY_FACTOR * seconds} s of that. Counts and sizes are taken "
        "after each run. CPU and memory are oncegate's. The store's size is that of the embedded store's file or "
        "PostgreSQL's table and indexes, which do not shrink and exclude the write-ahead log, or Redis's "
        "`used_memory`. PostgreSQL has its default settings, and Redis has no persistence."
    )
    return dated_section("Records", method, options.build, rows)


class Growth:
    """One instance on a store that starts empty."""

    def __init__(self, proxy):
        self.proxy = proxy
        self.store = proxy.store
        self.earlier_requests = proxy.upstream.requests()

    def measure(self, records, seconds):
        """Yields a row each for the empty, the half-full, the full and the expiring store."""
        started = time.monotonic()
        yield self.measure_growing(seconds)
        self.fill(records // 2)
        yield self.measure_growing(seconds)

        # A record's retention is fixed when it is written, and only now is the store's speed known.
        # A restart instead of the reload would hide any growth of the instance's memory.
        retention = max(math.ceil(FILL_MARGIN * (time.monotonic() - started)), MIN_RETENTION)
        self.proxy.instance.reload({"defaults.retention": f"{retention}s"})
        first_expiry = time.monotonic() + retention
        self.fill(records, deadline=first_expiry - seconds)
        yield self.measure_growing(seconds)

        time.sleep(max(first_expiry - time.monotonic(), 0))
        yield self.measure_expiring(EXPIRY_FACTOR * seconds)

    def measure_growing(self, seconds):
        measurement = self.send(CONNECTIONS, seconds)
        return self.row("growing", measurement, self.written(), deleted=0)

    def measure_expiring(self, seconds):
        """Stops the instance afterwards, to count the records that are left."""
        measurement = self.send(CONNECTIONS, seconds)
        self.proxy.process.stop()

        left = self.store.count()
        deleted = self.written() - left
        if deleted <= 0:
            raise BenchmarkError(f"{self.store.name} has deleted no expired record")
        return self.row("expiring", measurement, left, deleted)

    def row(self, phase, measurement, records, deleted):
        log(f"{self.store.name}, {phase}: {records:,} records, {measurement.rate:,.0f} requests/s")
        size = self.store.size()
        return {
            "": f"{self.store.name}, {phase}",
            "records": records,
            "deleted": deleted,
            **load_cells([measurement]),
            "memory MiB": measurement.memory / MIB,
            "store MiB": size / MIB,
            "bytes per record": size / records,
        }

    def fill(self, records, deadline=math.inf):
        """Stops at `deadline`, so that a store that has slowed down is reported with fewer records."""
        while self.written() < records and time.monotonic() + FILL_SECONDS + 1 < deadline:
            self.send(FILL_CONNECTIONS, FILL_SECONDS)

    def send(self, connections, seconds):
        # The previous run's last requests can look idle while they wait for their claims.
        load = Load(seconds, connections=connections, earlier_connections=FILL_CONNECTIONS)
        measurement = load.measure(self.proxy)

        # Requests that are still running would slow down the next run.
        self.proxy.process.wait_until(self.is_idle, "finish its requests")
        return measurement

    def is_idle(self):
        running = re.findall(r"(?m)^oncegate_executions_in_flight\b.* (\S+)$", self.proxy.instance.admin("/metrics"))
        return running and not any(map(float, running))

    def written(self):
        """Every request that reaches the upstream has a record."""
        return self.proxy.upstream.requests() - self.earlier_requests
