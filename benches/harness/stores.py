"""The stores. Each object is a new, empty store, with its own file or server."""

import abc
import contextlib
import os
import re
import sqlite3
import subprocess
from pathlib import Path

from .processes import free_port, run

NOBODY = 65534

# The copies keep the first byte of the ID, which selects the key's prefix.
COPY_IN_REDIS = """
local key = redis.call('KEYS', '*:' .. string.rep('[0-9a-f]', 64))[1]
local record, ttl = redis.call('GET', key), redis.call('PTTL', key)
for number = 1, tonumber(ARGV[1]) do
    local id = (key:sub(-64, -63) .. redis.sha1hex(number):rep(2)):sub(1, 64)
    local start = id:sub(1, 32):gsub('..', function(digits) return string.char(tonumber(digits, 16)) end)
    redis.call('SET', key:sub(1, -65) .. id, record:sub(1, 34) .. start .. record:sub(51), 'PX', ttl)
end
"""

COPY_IN_POSTGRES = """
INSERT INTO oncegate.records
SELECT namespace, id, state, route, token, started_at, written_at, lease_ends_at, expires_at, NULL, NULL,
    overlay(record PLACING substring(id FOR 16) FROM 35)
FROM (SELECT namespace, state, route, token, started_at, written_at, lease_ends_at, expires_at, record
      FROM oncegate.records WHERE state = 'completed' AND namespace = 'oncegate' LIMIT 1) AS sample,
    (SELECT sha256(int8send(-n)) AS id FROM generate_series(1, {copies}::bigint) n) AS ids
"""


class Store(abc.ABC):
    name: str
    url: str

    @abc.abstractmethod
    def cpu(self):
        """Returns the CPU time that the store has used outside of oncegate, in microseconds."""

    @abc.abstractmethod
    def size(self):
        """Returns the size in bytes, with indexes and without a write-ahead log."""

    @abc.abstractmethod
    def count(self):
        """Returns the number of records."""

    @abc.abstractmethod
    def copy_record(self, copies):
        """Repeats a record under other IDs. Bytes 34 to 50 of a record are the start of its ID."""


class Embedded(Store):
    """oncegate locks the file, so it must stop before records are counted or copied."""

    name = "embedded"

    def __init__(self, workspace):
        self.file = workspace.new_path("records.db")
        self.url = f"file:{self.file}"

    def cpu(self):
        return 0

    def size(self):
        return self.file.stat().st_size

    def count(self):
        with contextlib.closing(sqlite3.connect(self.file)) as database:
            return database.execute("SELECT count(*) FROM records").fetchone()[0]

    def copy_record(self, copies, unique=b""):
        """Each copy has random digits in place of `unique`, which is text in the record, such as a reference."""

        def vary(part, new_id):
            return part and part.replace(unique, new_id.hex()[: len(unique)].encode())

        with contextlib.closing(sqlite3.connect(self.file)) as database, database:
            database.execute("PRAGMA cache_size = -200000")
            [(*columns, head, tail)] = database.execute("SELECT state, updated_at, expires_at, head, tail FROM records")

            ids = (os.urandom(32) for _ in range(copies))
            rows = (
                (new_id, *columns, head[:34] + new_id[:16] + vary(head[50:], new_id), vary(tail, new_id))
                for new_id in ids
            )
            database.executemany("INSERT INTO records VALUES (?, ?, ?, ?, ?, ?)", rows)


class Postgres(Store):
    """A server with the default settings, including `fsync = on`. Root runs it as `nobody`."""

    name = "PostgreSQL"

    def __init__(self, workspace):
        data = workspace.new_path("postgres")
        data.mkdir()
        as_user = []
        if os.geteuid() == 0:
            os.chown(data, NOBODY, NOBODY)
            as_user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        run(*as_user, self.program("initdb"), "--username=postgres", "--no-sync", "--no-locale", data)

        port = free_port()
        self.url = f"postgres://postgres@127.0.0.1:{port}/postgres"
        self.process = workspace.start(
            [*as_user, self.program("postgres"), "-D", data, "-k", data, "-p", str(port)], port
        )
        self.process.wait_until(self.is_ready, "accept connections")

    @staticmethod
    def program(name):
        if directory := os.environ.get("ONCEGATE_TEST_POSTGRES_BIN"):
            return Path(directory, name)
        return max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).with_name(name)

    def is_ready(self):
        command = [self.program("pg_isready"), "--quiet", "--dbname", self.url]
        return subprocess.run(command, check=False).returncode == 0

    def sql(self, *statements):
        return run(self.program("psql"), "-XAtq", *(f"--command={text}" for text in statements), self.url)

    def cpu(self):
        # Each session is a child process.
        return self.process.cpu_with_ended_children()

    def size(self):
        return int(self.sql("SELECT pg_total_relation_size('oncegate.records')"))

    def count(self, table="oncegate.records"):
        return int(self.sql(f"SELECT count(*) FROM {table}"))

    def copy_record(self, copies):
        self.sql(COPY_IN_POSTGRES.format(copies=copies), "VACUUM ANALYZE oncegate.records", "CHECKPOINT")


class Redis(Store):
    """A server that either syncs every write, or has no persistence."""

    name = "Redis"

    def __init__(self, workspace, *, is_durable=False, env=None):
        data = workspace.new_path("redis")
        data.mkdir()

        port = free_port()
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", data, "--save", ""]
        if is_durable:
            command += ["--appendonly", "yes", "--appendfsync", "always"]

        self.url = f"redis://127.0.0.1:{port}/0"
        self.process = workspace.start(command, port, env)

    def command(self, *arguments):
        return run("redis-cli", "-e", "-u", self.url, *arguments)

    def info(self, label):
        return int(re.search(label + r"(\d+)", self.command("INFO"))[1])

    def cpu(self):
        return self.process.cpu()

    def size(self):
        return self.info("used_memory:")

    def count(self):
        # All but a few of the keys with a TTL are records.
        return self.info(",expires=")

    def copy_record(self, copies):
        self.command("EVAL", COPY_IN_REDIS, "0", str(copies))


STORES = (Embedded, Postgres, Redis)
