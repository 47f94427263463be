"""Measures the PostgreSQL store against pgbench, with many records, and under a short retention."""

import argparse
import concurrent.futures
import glob
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request

from .load import LoadRunner, post
from .processes import BenchmarkError, free_port, returns_200, version
from .testbed import Server, Testbed

CONNECTIONS = 32
UNKNOWN = 50
TOKEN = "admin-token-of-the-benchmark"
NOBODY = 65534

CONFIG = """
[server]
listen = "127.0.0.1:{port}"
[admin]
listen = "127.0.0.1:{admin}"
token = "{token}"
[upstream]
url = "http://127.0.0.1:{upstream}"
response_timeout = "3s"
max_execution = "4s"
[store]
url = "postgres://postgres@127.0.0.1:{postgres}/postgres"
timeout = "2s"
[defaults]
lease = "8s"
retention = "{retention}"
[log]
level = "error"
"""

# The two statements of a first execution.
PGBENCH = r"""
\set key random(1, 9000000000000000000)
SELECT * FROM oncegate.write('pgbench', sha256(int8send(:key)), '{absent}', NULL, 0, NULL, 'claimed', '_defaults',
    int8send(:key) || int8send(:key), 1800000000000, 8000, 86400000, :claim, true, false);
SELECT * FROM oncegate.write('pgbench', sha256(int8send(:key)), '{running,lease_expired,unknown,absent,released}',
    int8send(:key) || int8send(:key), 0, NULL, 'completed', '_defaults', int8send(:key) || int8send(:key),
    1800000000000, 8000, 86400000, :outcome, true, false);
"""

# Copies of one real record under other IDs. Nothing decodes them.
FILL = """
INSERT INTO oncegate.records
SELECT namespace, id, state, route, token, started_at, written_at, lease_ends_at, expires_at, NULL, NULL, record
FROM (SELECT namespace, state, route, token, started_at, written_at, lease_ends_at, expires_at, record
      FROM oncegate.records WHERE state = 'completed' AND namespace = 'oncegate' LIMIT 1) AS sample,
    (SELECT sha256(int8send(-n)) AS id FROM generate_series(1, {records}::bigint) n) AS ids
"""


class Postgres:
    """A server with the default settings, including `fsync = on`. Root runs it as `nobody`."""

    def __init__(self, testbed):
        installed = sorted(glob.glob("/usr/lib/postgresql/*/bin/postgres"))
        self.programs = os.environ.get("ONCEGATE_TEST_POSTGRES_BIN") or os.path.dirname(installed[-1])
        self.port, data, as_user = free_port(), os.path.join(testbed.directory, "postgres"), []
        os.mkdir(data)
        if os.geteuid() == 0:
            os.chown(data, NOBODY, NOBODY)
            as_user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        run([*as_user, f"{self.programs}/initdb", "--username=postgres", "--no-sync", "--no-locale", data])
        server = [*as_user, f"{self.programs}/postgres", "-D", data, "-k", data, "-p", str(self.port)]
        self.process = testbed.start(server, "postgres", self.port, cwd="/")
        self.login = ["--host=127.0.0.1", f"--port={self.port}", "--username=postgres"]
        ready = [f"{self.programs}/pg_isready", "--quiet", *self.login]
        self.process.wait_until(lambda: subprocess.run(ready, check=False).returncode == 0, "accept connections")

    def sql(self, *statements):
        return run([f"{self.programs}/psql", "-XAtq", *self.login, *(f"--command={text}" for text in statements)])

    def pgbench(self, script, sizes, seconds):
        """Returns the transactions per second. Like oncegate, it sends unnamed statements with parameters."""
        records = [f"--define={name}=\\x{os.urandom(size).hex()}" for name, size in sizes.items()]
        options = ["--no-vacuum", "--protocol=extended", f"--client={CONNECTIONS}", f"--time={seconds}"]
        output = run([f"{self.programs}/pgbench", *self.login, *options, *records, f"--file={script}", "postgres"])
        return float(re.search(r"tps = ([\d.]+)", output).group(1))


def run(command):
    result = subprocess.run(command, capture_output=True, text=True, cwd="/", check=False)
    if result.returncode:
        raise BenchmarkError(f"{command[0]} failed: {result.stderr}")
    return result.stdout.strip()


def start_oncegate(testbed, postgres, retention):
    port, admin = free_port(), free_port()
    ports = {"port": port, "admin": admin, "upstream": testbed.upstream_port, "postgres": postgres.port}
    file = testbed.write(f"oncegate-{port}.toml", CONFIG.format(token=TOKEN, retention=retention, **ports))
    process = testbed.start([testbed.binary, "run", "--config", file], "oncegate", port, {"TOKIO_WORKER_THREADS": "1"})
    process.wait_until(lambda: returns_200(f"http://127.0.0.1:{admin}/readyz"), "become ready")
    server = Server("oncegate", process, port)
    server.admin = admin
    return server


def create_unknown_records(testbed, postgres, server):
    """Holds requests in the upstream and then fails them. Returns the size of a claim."""
    with concurrent.futures.ThreadPoolExecutor(UNKNOWN) as clients:
        for number in range(UNKNOWN):
            clients.submit(post, server.port, "/held", f"unknown-{number}")
        testbed.upstream.wait_until(lambda: len(testbed.blocking_upstream.held) == UNKNOWN, "hold the requests")
        size = int(postgres.sql("SELECT min(length(record)) FROM oncegate.records WHERE state <> 'completed'"))
        testbed.blocking_upstream.close_all()
    return size


def list_unknown(server):
    """Returns the milliseconds that it takes to list all unknown records through the admin API."""
    started, found, cursor = time.monotonic(), 0, ""
    while cursor is not None:
        url = f"http://127.0.0.1:{server.admin}/records?state=unknown" + (f"&cursor={cursor}" if cursor else "")
        with urllib.request.urlopen(urllib.request.Request(url, headers={"Authorization": f"Bearer {TOKEN}"})) as reply:
            page = json.load(reply)
        found, cursor = found + len(page["records"]), page["cursor"]
    if found != UNKNOWN:
        raise BenchmarkError(f"listed {found} unknown records instead of {UNKNOWN}")
    return (time.monotonic() - started) * 1000


def spread(rates):
    return f"{statistics.median(rates):,.0f} ({min(rates):,.0f}–{max(rates):,.0f})"


def measure_throughput(testbed, postgres, load, options):
    server = start_oncegate(testbed, postgres, "24h")
    script = testbed.write("pgbench.sql", PGBENCH)
    load.run(server, "first", "/200", CONNECTIONS, 3)
    sizes = {"outcome": int(postgres.sql("SELECT max(length(record)) FROM oncegate.records"))}
    sizes["claim"] = create_unknown_records(testbed, postgres, server)

    def rounds(label):
        """Alternates between the two, so that a change in the machine's speed affects both."""
        pgbench, oncegate = [], []
        for _ in range(options.rounds):
            pgbench.append(postgres.pgbench(script, sizes, options.seconds))
            oncegate.append(load.run(server, "first", "/200", CONNECTIONS, options.seconds).rate)
        ratio = statistics.median(oncegate) / statistics.median(pgbench)
        print(f"| {label} | {spread(oncegate)} | {spread(pgbench)} | {ratio:.0%} |", flush=True)
        return statistics.median(oncegate)

    print("| Records at the start | oncegate, first executions/s | pgbench, transactions/s | Ratio |")
    print("|---|---|---|---|")
    empty = rounds("Few")
    postgres.sql(FILL.format(records=options.records), "VACUUM ANALYZE oncegate.records", "CHECKPOINT")
    size = postgres.sql("SELECT pg_total_relation_size('oncegate.records') / count(*) FROM oncegate.records")
    full = rounds(f"{options.records:,} more")
    listings = [list_unknown(server) for _ in range(9)]
    print(f"\nWith those records, oncegate reaches {full / empty:.0%} of its earlier rate, and a record takes {size}")
    print(f"bytes including indexes. Listing {UNKNOWN} unknown records takes {spread(listings)} ms.\n", flush=True)
    testbed.stop(server.process)


def measure_growth(testbed, postgres, load, options):
    """Shortens the interval of autovacuum along with the retention, so that several cycles fit in the run."""
    postgres.sql("TRUNCATE oncegate.records", "ALTER SYSTEM SET autovacuum_naptime = '5s'", "SELECT pg_reload_conf()")
    server = start_oncegate(testbed, postgres, "10s")
    print('With `retention = "10s"` and `autovacuum_naptime = 5s`:\n')
    print("| Seconds | First executions/s | Rows | Table and indexes, MiB |\n|---|---|---|---|")
    step = max(options.growth_seconds // 8, 1)
    for elapsed in range(step, options.growth_seconds + 1, step):
        rate = load.run(server, "first", "/200", CONNECTIONS, step).rate
        query = "SELECT count(*), pg_total_relation_size('oncegate.records') FROM oncegate.records"
        rows, size = map(int, postgres.sql(query).split("|"))
        print(f"| {elapsed} | {rate:,.0f} | {rows:,} | {size / 2**20:.1f} |", flush=True)


def main():
    parser = argparse.ArgumentParser(prog="benches/postgres")
    parser.add_argument("--binary", required=True, type=os.path.abspath)
    for name, default in {"records": 1_000_000, "rounds": 3, "seconds": 5, "growth-seconds": 80}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="oncegate-bench-") as directory:
        # nginx and PostgreSQL do not run as root.
        os.chmod(directory, 0o755)
        testbed = Testbed(directory, options.binary)
        try:
            postgres, load = Postgres(testbed), LoadRunner(testbed)
            server = version(f"{postgres.programs}/postgres", "--version")
            print(f"PostgreSQL {server}, {CONNECTIONS} connections, medians of {options.rounds} rounds (range):\n")
            measure_throughput(testbed, postgres, load, options)
            measure_growth(testbed, postgres, load, options)
        except BenchmarkError as error:
            sys.exit(str(error))
        finally:
            testbed.close()


if __name__ == "__main__":
    main()
