"""Measures the commands that read every record: their peak memory, and their time on PostgreSQL and on Redis.

Fails if one misses a target. Needs 2 GB on the disk.
"""

import argparse
import statistics
import time
from dataclasses import dataclass

from harness import BenchmarkError
from harness.cli import add_number, add_parts, log, run_parts
from harness.client import Request
from harness.oncegate import Oncegate
from harness.payment import PAYMENT
from harness.report import MIB, ratio, section, spread, table
from harness.stores import Embedded, Postgres, Redis, Store
from harness.testbed import PLAIN, Testbed
from harness.upstream import LARGE_64K, SMALL

# The most time on PostgreSQL, relative to Redis.
MAX_RATIO = 2
# PostgreSQL reads a record of over 16 KiB with its own query, which bounds the memory. The medians reach 3.7, and
# single rounds 4.1.
MAX_LARGE_RATIO = 4.5
MAX_MEMORY_MIB = 64

KEY = "the-listed-key"
SETTINGS = PLAIN | {"defaults.reference": ["key"], "route": None}
COMMANDS = (
    "keys list",
    "keys list --format json",
    "keys list --format csv",
    "keys purge --status 2xx --all-ages --dry-run",
)
PURGE = "keys purge --status 2xx --all-ages --reason benchmark"


@dataclass
class Result:
    command: str
    seconds: float
    peak_mib: float

    def row(self) -> dict[str, object]:
        return {"Command": f"`{self.command}`", "Seconds": f"{self.seconds:.1f}", "Peak MiB": self.peak_mib}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_number(parser, "--records", 1_000_000, "the number of records in the part `memory`")
    add_number(parser, "--timed-records", 50_000, "that in the part `stores`, or 20 times that of large responses")
    add_number(parser, "--rounds", 5, "the number of runs of each case in the part `stores`")
    add_parts(parser, PARTS)


def main(options: argparse.Namespace) -> None:
    print(f"Build: {options.build}.\n")
    for text in run_parts(PARTS, options):
        print(text)


def fill(testbed: Testbed, store: Store, request: Request, records: int) -> Oncegate:
    first = testbed.oncegate(store, SETTINGS)
    request.with_key(KEY).fetch(first.port)
    first.process.stop()
    store.copy_record(records - 1)

    instance: Oncegate = testbed.oncegate(store, SETTINGS).instance
    return instance


def memory(options: argparse.Namespace) -> str:
    with Testbed(options.binary) as testbed:
        instance = fill(testbed, Embedded(testbed), SMALL, options.records)
        results = [measure(testbed, instance, command, options.records) for command in COMMANDS]

    rows = [result.row() for result in results]
    text: str = section("Memory", f"The embedded store has {options.records:,} records.", table(rows))
    if any(result.peak_mib >= MAX_MEMORY_MIB for result in results):
        raise BenchmarkError(f"missed the target: less than {MAX_MEMORY_MIB} MiB\n{text}")
    return text


def measure(testbed: Testbed, instance: Oncegate, command: str, records: int) -> Result:
    log(f"running {command}")
    started = time.monotonic()
    process = testbed.start([instance.binary, *command.split(), "--config", instance.file])
    peak = 0
    while process.is_running():
        peak = max(peak, process.peak_memory())
        time.sleep(0.1)
    seconds = time.monotonic() - started

    with process.log.open() as output:
        listed = sum(KEY in line for line in output)
    if process.child.returncode != 0 or listed != records:
        raise BenchmarkError(f"{command} printed {listed} of {records} records: {process.last_output()}")

    process.log.unlink()
    return Result(command, seconds, peak / MIB)


def stores(options: argparse.Namespace) -> str:
    rows = []
    missed = []
    for response, request, records, limit in (
        ("200 bytes", SMALL, options.timed_records, MAX_RATIO),
        ("2.9 kB", PAYMENT, options.timed_records, MAX_RATIO),
        ("64 KiB", LARGE_64K, options.timed_records // 20, MAX_LARGE_RATIO),
    ):
        log(f"timing {records:,} responses of {response}")
        rounds = [time_round(options, request, records) for _ in range(options.rounds)]

        for command in rounds[0]:
            postgres, redis = zip(*(times[command] for times in rounds), strict=True)
            if statistics.median(a / b for a, b in zip(postgres, redis, strict=True)) > limit:
                missed.append(f"a ratio of at most {limit} for `{command}` with {response}")
            rows.append(
                {
                    "Response": response,
                    "Command": f"`{command}`",
                    "PostgreSQL": spread(postgres),
                    "Redis": spread(redis),
                    "Ratio": ratio(postgres, redis),
                }
            )

    text: str = section("Stores", "Times are in µs per record. Both stores sync each write.", table(rows))
    if missed:
        raise BenchmarkError(f"missed the target: {'; '.join(missed)}\n{text}")
    return text


def time_round(options: argparse.Namespace, request: Request, records: int) -> dict[str, list[float]]:
    """Returns the microseconds per record of each command, on PostgreSQL and on Redis."""
    with Testbed(options.binary) as testbed:
        both = (Postgres(testbed), Redis(testbed, is_durable=True))
        instances = [fill(testbed, store, request, records) for store in both]
        return {
            command: [time_command(instance, command, records) for instance in instances]
            for command in (*COMMANDS, PURGE)
        }


def time_command(instance: Oncegate, command: str, records: int) -> float:
    started = time.monotonic()
    output = instance.command(*command.split())
    seconds = time.monotonic() - started

    is_complete = output.startswith(f"purged {records} of") if command == PURGE else output.count(KEY) == records
    if not is_complete:
        raise BenchmarkError(f"{command} did not find {records} records: {output[-2000:]}")
    return seconds * 1e6 / records


PARTS = {"memory": memory, "stores": stores}
