"""Measures the PostgreSQL store: its CPU, its latency, another route in a flood, and its growth.

Takes about five minutes.
"""

import collections
import contextlib
import json
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from harness import BenchmarkError
from harness.cli import add_number, add_parts, add_rounds, run_parts
from harness.load import CONNECTIONS, Case, Keys, Load, alternate
from harness.processes import run, version
from harness.report import MIB, ratio, section, spread, table
from harness.stores import Postgres
from harness.testbed import Testbed
from harness.upstream import SMALL

FLOOD_CONNECTIONS = 1000
UNKNOWN_RECORDS = 50
GROWTH_ROWS = 8

SETTINGS = {
    "upstream.response_timeout": "3s",
    "upstream.max_execution": "4s",
    "route": [{"name": "pay", "host": "pay.test", "path": SMALL.path}, {"name": "other", "path": SMALL.path}],
    "log.level": "error",
}

# This is the least that an idempotency table inside the application costs: one prepared statement
# for the claim, and one for the outcome.
MINIMAL_TABLE = """
CREATE TABLE minimal (id bytea PRIMARY KEY, created_at timestamptz, response bytea);
CREATE INDEX ON minimal (created_at)
"""

PGBENCH = r"""
\set key random(1, 9000000000000000000)
INSERT INTO minimal VALUES (sha256(int8send(:key)), now(), NULL) ON CONFLICT DO NOTHING;
UPDATE minimal SET response = :response WHERE id = sha256(int8send(:key));
"""


@dataclass
class Costs:
    """Each round's first executions per second, and the database's CPU microseconds for each row."""

    rates: list[float] = field(default_factory=list)
    oncegate: list[float] = field(default_factory=list)
    pgbench: list[float] = field(default_factory=list)

    def row(self, records):
        return {
            "Records at the start": records,
            "First executions/s": spread(self.rates),
            "Database CPU for each, µs": spread(self.oncegate),
            "For pgbench, µs": spread(self.pgbench),
            "Ratio": ratio(self.oncegate, self.pgbench),
        }


def add_arguments(parser):
    add_parts(parser, PARTS)
    add_rounds(parser, rounds=3, seconds=5)
    add_number(parser, "--records", 1_000_000, "the number of records that `cpu` adds")
    add_number(parser, "--growth-seconds", 80, "the duration of `growth`")
    parser.add_argument(
        "--against", type=os.path.abspath, metavar="PATH", help="alternate with this binary in `latency`"
    )


def main(options):
    server = version(Postgres.program("postgres"), "--version")
    print(f"Build: {options.build}. PostgreSQL {server}, medians of {options.rounds} rounds (range):\n")
    for text in run_parts(PARTS, options):
        print(text)


def cpu(options):
    with Testbed(options.binary) as testbed:
        postgres = Postgres(testbed)
        postgres.sql(MINIMAL_TABLE)
        script = testbed.write("pgbench.sql", PGBENCH)

        proxy = testbed.oncegate(postgres, SETTINGS)
        Load(seconds=3).measure(proxy)
        create_unknown_records(proxy)
        empty = measure_costs(proxy, script, options)

        postgres.copy_record(options.records)
        record_size = postgres.size() // postgres.count()
        full = measure_costs(proxy, script, options)
        listings = [time_listing(proxy) for _ in range(9)]

    share = statistics.median(full.rates) / statistics.median(empty.rates)
    return section(
        f"CPU with {CONNECTIONS} connections",
        table([empty.row("Few"), full.row(f"{options.records:,} more")]),
        f"With those records, oncegate reaches {share:.0%} of its earlier rate, and a record takes {record_size} "
        f"bytes including indexes. Listing {UNKNOWN_RECORDS} unknown records takes {spread(listings)} ms.",
    )


def measure_costs(proxy, script, options):
    """Alternates with pgbench, so that a change in the machine's speed affects both."""
    costs = Costs()
    for _ in range(options.rounds):
        costs.pgbench.append(pgbench_cpu(proxy.store, script, options.seconds))

        measurement = Load(options.seconds).measure(proxy)
        costs.oncegate.append(measurement.store_cpu)
        costs.rates.append(measurement.rate)
    return costs


def pgbench_cpu(postgres, script, seconds):
    """Returns the database's CPU microseconds for each row that pgbench adds."""
    options = ["--no-vacuum", "--protocol=prepared", f"--client={CONNECTIONS}", f"--time={seconds}"]
    options += [f"--define=response=\\x{os.urandom(400).hex()}", f"--file={script}"]

    rows_before = postgres.count("minimal")
    cpu_before = postgres.cpu()
    run(postgres.program("pgbench"), *options, postgres.url)
    return (postgres.cpu() - cpu_before) / (postgres.count("minimal") - rows_before)


def create_unknown_records(proxy):
    with proxy.upstream.holding(proxy.port, Keys(UNKNOWN_RECORDS).cycle()):
        pass


def time_listing(proxy):
    """Returns the milliseconds that it takes to list all unknown records through the admin API."""
    started = time.monotonic()
    found = 0
    cursor = ""
    while cursor is not None:
        page = json.loads(proxy.instance.admin(f"/records?state=unknown&cursor={cursor}"))
        found += len(page["records"])
        cursor = page["cursor"]

    if found != UNKNOWN_RECORDS:
        raise BenchmarkError(f"listed {found} unknown records instead of {UNKNOWN_RECORDS}")
    return (time.monotonic() - started) * 1000


def latency(options):
    binaries = {"this binary": options.binary}
    if options.against:
        binaries["the other"] = options.against

    with contextlib.ExitStack() as testbeds:
        cases = {}
        for label, binary in binaries.items():
            testbed = testbeds.enter_context(Testbed(binary))
            cases[label] = Case(testbed.oncegate(Postgres(testbed), SETTINGS))
        results = alternate(cases, Load(options.seconds, connections=1), options.rounds)

    medians = {label: [measurement.p50 for measurement in runs] for label, runs in results.items()}
    rows = [
        {"": label, "p50 µs": spread(values), "this binary relative to it": ratio(medians["this binary"], values)}
        for label, values in medians.items()
    ]
    return section("A first execution on one connection", table(rows))


def flood(options):
    load = Load(options.rounds * options.seconds, connections=FLOOD_CONNECTIONS)

    with Testbed(options.binary) as testbed, ThreadPoolExecutor(100) as clients:
        postgres = Postgres(testbed)
        # This adds 10 ms to each flush of the write-ahead log.
        postgres.sql("ALTER ROLE postgres SET commit_delay = 10000", "ALTER ROLE postgres SET commit_siblings = 0")
        proxy = testbed.oncegate(postgres, SETTINGS)

        flooding = clients.submit(load.send, proxy, Keys("new"))
        payments = []
        while not flooding.done():
            payments.append(clients.submit(pay, proxy, f"payment-{len(payments)}"))
            time.sleep(0.05)

    totals = flooding.result()
    answers = collections.Counter(payment.result() for payment in payments)
    return section(
        "A flood with 10 ms commits",
        f"{load.connections:,} connections sent {totals.requests:,} new keys; {totals.error_responses:,} were refused.",
        table([{"Answer on another route": answer, "Payments": count} for answer, count in answers.items()]),
    )


def pay(proxy, key):
    """Returns the status, the `Idempotency-Status` and any problem type on the route `pay`."""
    response = SMALL.with_header("Host", "pay.test").with_key(key).send(proxy.port)
    answer = f"{response.status} {response.headers['Idempotency-Status']}"
    return answer if response.status == 200 else f"{answer} {json.loads(response.body)['type']}"


def growth(options):
    step = max(options.growth_seconds // GROWTH_ROWS, 1)

    with Testbed(options.binary) as testbed:
        postgres = Postgres(testbed)
        # Autovacuum's interval is shortened with the retention, so that several cycles fit in the run.
        postgres.sql("ALTER SYSTEM SET autovacuum_naptime = '5s'", "SELECT pg_reload_conf()")
        proxy = testbed.oncegate(postgres, SETTINGS | {"defaults.retention": "10s"})

        rows = []
        for elapsed in range(step, options.growth_seconds + 1, step):
            measurement = Load(step).measure(proxy)
            row = {
                "Seconds": elapsed,
                "First executions/s": measurement.rate,
                "Rows": postgres.count(),
                "Table and indexes, MiB": f"{postgres.size() / MIB:.1f}",
            }
            rows.append(row)

    return section('Growth with `retention = "10s"` and `autovacuum_naptime = 5s`', table(rows))


PARTS = {"cpu": cpu, "latency": latency, "flood": flood, "growth": growth}
