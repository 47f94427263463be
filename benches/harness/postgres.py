"""Measures the PostgreSQL store's cost and latency, a bystander during a flood, and the table's growth."""

import argparse
import collections
import concurrent.futures
import contextlib
import glob
import http.client
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request

from .load import BODY, HEADERS, LoadRunner, post, run_load_generator
from .processes import BenchmarkError, free_port, version
from .testbed import Testbed

CONNECTIONS = 32
FLOOD_CONNECTIONS = 1000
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
url = "postgres://postgres@127.0.0.1:{postgres}/{database}"
timeout = "{timeout}"
[defaults]
lease = "8s"
retention = "{retention}"
[log]
level = "error"
[[route]]
name = "pay"
host = "pay.test"
path = "/200"
[[route]]
name = "other"
path = "/200"
"""

# The least that an idempotency table inside the application costs: one prepared statement each for claim and outcome.
MINIMAL_TABLE = """
CREATE TABLE minimal (id bytea PRIMARY KEY, created_at timestamptz, response bytea);
CREATE INDEX ON minimal (created_at)
"""
PGBENCH = r"""
\set key random(1, 9000000000000000000)
INSERT INTO minimal VALUES (sha256(int8send(:key)), now(), NULL) ON CONFLICT DO NOTHING;
UPDATE minimal SET response = :response WHERE id = sha256(int8send(:key));
"""

# Copies of one real record under other IDs. Bytes 34 to 50 of a record repeat the start of its ID.
FILL = """
INSERT INTO oncegate.records
SELECT namespace, id, state, route, token, started_at, written_at, lease_ends_at, expires_at, NULL, NULL,
    overlay(record PLACING substring(id FOR 16) FROM 35)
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

    def new_url(self):
        """Creates a database, and returns its URL."""
        name = f"bench_{os.urandom(4).hex()}"
        self.sql(f"CREATE DATABASE {name}")
        return f"postgres://postgres@127.0.0.1:{self.port}/{name}"

    def cpu(self):
        """Returns the server's CPU time in nanoseconds, including that of the sessions that have ended."""
        ticks = 0
        for pid in self.process.pids():
            with contextlib.suppress(OSError), open(f"/proc/{pid}/stat") as stat:
                # utime, stime, cutime and cstime; see proc_pid_stat(5).
                ticks += sum(map(int, stat.read().rsplit(")", 1)[1].split()[11:15]))
        return ticks * 1e9 / os.sysconf("SC_CLK_TCK")

    def cost(self, table, work):
        """Calls `work`, and returns the CPU microseconds for each row that it adds to `table`."""
        count_query = f"SELECT count(*) FROM {table}"
        rows, cpu = int(self.sql(count_query)), self.cpu()
        work()
        cpu = self.cpu() - cpu
        return cpu / 1e3 / (int(self.sql(count_query)) - rows)

    def pgbench(self, script, seconds):
        options = ["--no-vacuum", "--protocol=prepared", f"--client={CONNECTIONS}", f"--time={seconds}"]
        response = f"--define=response=\\x{os.urandom(400).hex()}"
        run([f"{self.programs}/pgbench", *self.login, *options, response, f"--file={script}", "postgres"])


def run(command):
    result = subprocess.run(command, capture_output=True, text=True, cwd="/", check=False)
    if result.returncode:
        raise BenchmarkError(f"{command[0]} failed: {result.stderr}")
    return result.stdout.strip()


def start_oncegate(testbed, postgres, retention="24h", timeout="2s", binary=None, database="postgres"):
    port, admin = free_port(), free_port()
    ports = {"port": port, "admin": admin, "upstream": testbed.upstream_port, "postgres": postgres.port}
    text = CONFIG.format(token=TOKEN, retention=retention, timeout=timeout, database=database, **ports)
    return testbed.start_oncegate("oncegate", text, port, admin, binary)


def create_unknown_records(testbed, server):
    """Holds requests in the upstream and then fails them."""
    with concurrent.futures.ThreadPoolExecutor(UNKNOWN) as clients:
        for number in range(UNKNOWN):
            clients.submit(post, server.port, "/held", f"unknown-{number}")
        testbed.upstream.wait_until(lambda: len(testbed.blocking_upstream.held) == UNKNOWN, "hold the requests")
        testbed.blocking_upstream.close_all()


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


def measure_cpu(testbed, postgres, load, options):
    server = start_oncegate(testbed, postgres)
    script = testbed.write("pgbench.sql", PGBENCH)
    postgres.sql(MINIMAL_TABLE)
    load.run(server, "first", "/200", CONNECTIONS, 3)
    create_unknown_records(testbed, server)

    def rounds(label):
        """Alternates between the two, so that a change in the machine's speed affects both."""
        pgbench, oncegate, rates = [], [], []

        def first_executions():
            rates.append(load.run(server, "first", "/200", CONNECTIONS, options.seconds).rate)

        for _ in range(options.rounds):
            pgbench.append(postgres.cost("minimal", lambda: postgres.pgbench(script, options.seconds)))
            oncegate.append(postgres.cost("oncegate.records", first_executions))
        ratio = statistics.median(ours / floor for ours, floor in zip(oncegate, pgbench))
        print(f"| {label} | {spread(rates)} | {spread(oncegate)} | {spread(pgbench)} | {ratio:.2f} |", flush=True)
        return statistics.median(rates)

    print(f"With {CONNECTIONS} connections:\n")
    print("| Records at the start | First executions/s | Database CPU for each, µs | For pgbench, µs | Ratio |")
    print("|---|---|---|---|---|")
    empty = rounds("Few")
    postgres.sql(FILL.format(records=options.records), "VACUUM ANALYZE oncegate.records", "CHECKPOINT")
    size = postgres.sql("SELECT pg_total_relation_size('oncegate.records') / count(*) FROM oncegate.records")
    full = rounds(f"{options.records:,} more")
    listings = [list_unknown(server) for _ in range(9)]
    print(f"\nWith those records, oncegate reaches {full / empty:.0%} of its earlier rate, and a record takes {size}")
    print(f"bytes including indexes. Listing {UNKNOWN} unknown records takes {spread(listings)} ms.\n", flush=True)
    testbed.stop(server.process)


def measure_latency(testbed, postgres, load, options):
    """Gives each binary a database of its own, because their schemas may differ."""
    servers = {}
    for name, binary in {"oncegate": options.binary, "baseline": options.baseline}.items():
        if binary:
            postgres.sql(f"CREATE DATABASE {name}")
            servers[name] = start_oncegate(testbed, postgres, binary=binary, database=name)
    medians = {name: [] for name in servers}
    for _ in range(options.rounds):
        for name, server in servers.items():
            medians[name].append(load.run(server, "first", "/200", 1, options.seconds).p50)
    print(f"With one connection, the median first execution takes {spread(medians['oncegate'])} µs.")
    if options.baseline:
        ratio = statistics.median(ours / theirs for ours, theirs in zip(*medians.values()))
        print(f"The baseline takes {spread(medians['baseline'])} µs, and the ratio is {ratio:.2f}.")
    print(flush=True)
    for server in servers.values():
        testbed.stop(server.process)


def pay(port, key):
    """Returns the status, the `Idempotency-Status` and any problem type of a request on the route `pay`."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("POST", "/200", BODY, {**HEADERS, "Host": "pay.test", "Idempotency-Key": key})
        response = connection.getresponse()
        problem = "" if response.status == 200 else " " + json.load(response)["type"].rsplit(":", 1)[1]
        return f"{response.status} {response.getheader('Idempotency-Status')}{problem}"


def measure_flood(testbed, postgres, load, options):
    """Uses the default `store.timeout`. `commit_delay` adds 10 ms to each flush of the write-ahead log."""
    postgres.sql("CREATE DATABASE flood", "ALTER DATABASE flood SET commit_delay = 10000")
    postgres.sql("ALTER DATABASE flood SET commit_siblings = 0")
    server = start_oncegate(testbed, postgres, timeout="250ms", database="flood")
    command = load.command(server, "/200", "new", load.prefix(), FLOOD_CONNECTIONS, options.rounds * options.seconds)
    with concurrent.futures.ThreadPoolExecutor(100) as clients:
        flood, payments = clients.submit(run_load_generator, command), []
        while not flood.done():
            payments.append(clients.submit(pay, server.port, f"payment-{len(payments)}"))
            time.sleep(0.05)
    results = collections.Counter(payment.result() for payment in payments)
    requests, errors = flood.result()["requests"], flood.result()["error_responses"]
    print(f"With 10 ms commits, {FLOOD_CONNECTIONS:,} connections sent {requests:,} new keys; {errors:,} were refused.")
    print("Payments on another route:", ", ".join(f"{count} × `{result}`" for result, count in results.items()), "\n")
    testbed.stop(server.process)


def measure_growth(testbed, postgres, load, options):
    """Shortens the interval of autovacuum along with the retention, so that several cycles fit in the run."""
    postgres.sql("DROP SCHEMA IF EXISTS oncegate CASCADE")
    postgres.sql("ALTER SYSTEM SET autovacuum_naptime = '5s'", "SELECT pg_reload_conf()")
    server = start_oncegate(testbed, postgres, "10s")
    print('With `retention = "10s"` and `autovacuum_naptime = 5s`:\n')
    print("| Seconds | First executions/s | Rows | Table and indexes, MiB |\n|---|---|---|---|")
    step = max(options.growth_seconds // 8, 1)
    for elapsed in range(step, options.growth_seconds + 1, step):
        rate = load.run(server, "first", "/200", CONNECTIONS, step).rate
        query = "SELECT count(*), pg_total_relation_size('oncegate.records') FROM oncegate.records"
        rows, size = map(int, postgres.sql(query).split("|"))
        print(f"| {elapsed} | {rate:,.0f} | {rows:,} | {size / 2**20:.1f} |", flush=True)


@contextlib.contextmanager
def temporary_testbed(binary, parent=None):
    """Yields a testbed that can run PostgreSQL. Stops its servers afterwards, and exits on a BenchmarkError."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="oncegate-bench-", dir=parent) as directory:
        # nginx and PostgreSQL do not run as root.
        os.chmod(directory, 0o755)
        testbed = Testbed(directory, binary)
        try:
            yield testbed
        except BenchmarkError as error:
            sys.exit(str(error))
        finally:
            testbed.close()


def main():
    parts = {"cpu": measure_cpu, "latency": measure_latency, "flood": measure_flood, "growth": measure_growth}
    parser = argparse.ArgumentParser(prog="benches/postgres")
    parser.add_argument("--binary", required=True, type=os.path.abspath)
    parser.add_argument("--build", default="custom binary", help="description of the binary, for the report")
    parser.add_argument("--baseline", type=os.path.abspath)
    parser.add_argument("--only", action="append", choices=parts)
    for name, default in {"records": 1_000_000, "rounds": 3, "seconds": 5, "growth-seconds": 80}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    with temporary_testbed(options.binary) as testbed:
        postgres, load = Postgres(testbed), LoadRunner(testbed)
        server = version(f"{postgres.programs}/postgres", "--version")
        print(f"Build: {options.build}. PostgreSQL {server}, medians of {options.rounds} rounds (range):\n")
        for part in options.only or parts:
            parts[part](testbed, postgres, load, options)


if __name__ == "__main__":
    main()
