"""Measures each store while it fills through HTTP, and while its records expire. Run it with benches/scaling."""

import contextlib
import math
import os
import re
import sqlite3
import sys
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from .load import LoadRunner, Measurement
from .postgres import CONNECTIONS, FILL, Postgres, run
from .processes import BenchmarkError

# More connections make larger batches, which fill a store sooner.
FILL_CONNECTIONS = 256
FILL_SECONDS = 5
# The time allowed for the second half of the records, relative to the time that the first half took.
FILL_MARGIN = 1.8
# In seconds. It must exceed the testbed's `max_execution`.
MIN_RETENTION = 21
# Deletion comes in bursts, so the run during expiry is this many times as long as the others.
EXPIRY_FACTOR = 3

# Each store's `copy_record` repeats its only record under other IDs, while oncegate is stopped. Bytes 34 to 50 of a
# record repeat the start of its ID. On Redis, the copies keep the first byte of the ID, which selects the key's prefix.
COPY_IN_REDIS = """
local key = redis.call('KEYS', '*:' .. string.rep('[0-9a-f]', 64))[1]
local record, ttl = redis.call('GET', key), redis.call('PTTL', key)
for number = 1, tonumber(ARGV[1]) do
    local id = (key:sub(-64, -63) .. redis.sha1hex(number):rep(2)):sub(1, 64)
    local start = id:sub(1, 32):gsub('..', function(digits) return string.char(tonumber(digits, 16)) end)
    redis.call('SET', key:sub(1, -65) .. id, record:sub(1, 34) .. start .. record:sub(51), 'PX', ttl)
end
"""


def copy_in_file(file, copies):
    with contextlib.closing(sqlite3.connect(file)) as database, database:
        database.execute("PRAGMA cache_size = -200000")
        [(*columns, head, tail)] = database.execute("SELECT state, updated_at, expires_at, head, tail FROM records")
        ids = (os.urandom(32) for _ in range(copies))
        rows = ((id, *columns, head[:34] + id[:16] + head[50:], tail) for id in ids)
        database.executemany("INSERT INTO records VALUES (?, ?, ?, ?, ?, ?)", rows)


class EmbeddedStore:
    name = "embedded"

    def __init__(self, testbed):
        self.file = os.path.join(testbed.directory, "records.db")
        self.url = f"file:{self.file}"

    def size(self):
        return os.path.getsize(self.file)

    def count(self):
        """oncegate must have stopped, because it locks the file."""
        with contextlib.closing(sqlite3.connect(self.file)) as database:
            return database.execute("SELECT count(*) FROM records").fetchone()[0]

    def copy_record(self, copies):
        copy_in_file(self.file, copies)


class PostgresStore:
    name = "PostgreSQL"

    def __init__(self, testbed):
        self.server = Postgres(testbed)
        self.url = f"postgres://postgres@127.0.0.1:{self.server.port}/postgres"

    def size(self):
        return int(self.server.sql("SELECT pg_total_relation_size('oncegate.records')"))

    def count(self):
        return int(self.server.sql("SELECT count(*) FROM oncegate.records"))

    def copy_record(self, copies):
        self.server.sql(FILL.format(records=copies), "VACUUM ANALYZE oncegate.records", "CHECKPOINT")


class RedisStore:
    name = "Redis"

    def __init__(self, testbed):
        self.url = f"redis://127.0.0.1:{testbed.redis_port}/0"

    def size(self):
        return self.info("used_memory:")

    def count(self):
        """Counts the keys with a TTL. All but a few are records."""
        return self.info(",expires=")

    def copy_record(self, copies):
        run(["redis-cli", "-e", "-u", self.url, "EVAL", COPY_IN_REDIS, "0", str(copies)])

    def info(self, label):
        return int(re.search(label + r"(\d+)", run(["redis-cli", "-u", self.url, "INFO"])).group(1))


STORES = (EmbeddedStore, PostgresStore, RedisStore)


@dataclass
class Sample:
    """A run of first executions, and the store after it."""

    load: Measurement
    records: int
    deleted: int
    size: int  # bytes


class Growth(LoadRunner):
    """One instance on a store that starts empty."""

    def __init__(self, testbed, store):
        super().__init__(testbed)
        self.store = store
        self.server = testbed.oncegate(store.url, timeout="5s", lease="20s")
        self.server.name = store.name
        self.earlier_requests = testbed.upstream_requests()

    def measure(self, records, seconds):
        """Yields a name and a sample for the empty, the half-full, the full and the expiring store."""
        started = time.monotonic()
        yield "growing", self.sample(seconds)
        self.fill(records // 2)
        yield "growing", self.sample(seconds)

        # A record's retention is fixed when it is written, and only now is it known how fast this store fills.
        retention = max(math.ceil(FILL_MARGIN * (time.monotonic() - started)), MIN_RETENTION)
        self.set_retention(retention)
        first_expiry = time.monotonic() + retention
        self.fill(records, deadline=first_expiry - seconds)
        yield "growing", self.sample(seconds)

        time.sleep(max(first_expiry - time.monotonic(), 0))
        yield "expiring", self.last_sample(EXPIRY_FACTOR * seconds)

    def sample(self, seconds):
        return Sample(self.send(CONNECTIONS, seconds), self.written(), 0, self.store.size())

    def last_sample(self, seconds):
        """Stops the instance, and counts the records that are left."""
        load = self.send(CONNECTIONS, seconds)
        self.testbed.stop(self.server.process)

        records = self.store.count()
        deleted = self.written() - records
        if deleted <= 0:
            raise BenchmarkError(f"{self.store.name} has deleted no expired record")
        return Sample(load, records, deleted, self.store.size())

    def fill(self, records, deadline=math.inf):
        """Stops early at `deadline`, so that a store that has slowed down is reported with fewer records."""
        while self.written() < records and time.monotonic() + FILL_SECONDS + 1 < deadline:
            self.send(FILL_CONNECTIONS, FILL_SECONDS)
        print(f"{self.store.name}: {self.written():,} of {records:,} records", file=sys.stderr, flush=True)

    def send(self, connections, seconds):
        measurement = self.run(self.server, "first", "/200", connections, seconds)
        # Requests that are still running would slow down the next run.
        self.server.process.wait_until(self.is_idle, "finish its requests")
        return measurement

    def validate(self, server, workload, result, executed, uncounted):
        # The previous run's last requests can look idle while they wait for their claims.
        super().validate(server, workload, result, executed, uncounted + FILL_CONNECTIONS)

    def is_idle(self):
        with urllib.request.urlopen(f"http://127.0.0.1:{self.server.admin}/metrics") as metrics:
            running = re.findall(r"^oncegate_executions_in_flight\b.* (\S+)$", metrics.read().decode(), re.M)
        return running and not any(map(float, running))

    def written(self):
        """Every request that reaches the upstream has a record."""
        return self.testbed.upstream_requests() - self.earlier_requests

    def set_retention(self, seconds):
        """Reloads the instance, because a restart would hide any growth of its memory."""
        file = Path(self.server.config)
        file.write_text(file.read_text().replace("[defaults]", f'[defaults]\nretention = "{seconds}s"'))
        run([self.testbed.binary, "reload", "--config", file])
