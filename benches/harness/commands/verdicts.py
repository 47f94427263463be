"""Measures the time and peak memory of `keys resolve --from --dry-run`, on the embedded store.

Each file is a whole export, in which every row attaches a response. The records share their path, and each has its
own key as a second reference. Fails if the command misses a target. Needs 3 GB on the disk.

With --against, it instead compares a dry and a real run of the smallest file with those of another build.
"""

import argparse
import csv
import json
import os
import statistics
import subprocess
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from harness import BenchmarkError
from harness.cli import add_number, log, positive_integer
from harness.oncegate import Oncegate
from harness.report import MIB, ratio, spread, table
from harness.stores import Embedded, Redis, Store
from harness.testbed import PLAIN, Testbed

MAX_MEMORY_MIB = 256
# How much longer a row of the largest file may take than one of the smallest.
MAX_SLOWDOWN = 2
# The most time, relative to a build that opens a connection for each request.
MAX_RATIO = 0.5

KEY = "5f0c2b7e91d44a6c8e3b1d9a7c6f4e20"
SETTINGS = PLAIN | {"defaults.reference": ["key", "path"]}
FORMATS = ("csv", "json")


@dataclass
class Result:
    rows: int
    file_format: str
    file_mib: float
    seconds: float
    peak_mib: float

    @property
    def microseconds_per_row(self) -> float:
        return self.seconds * 1e6 / self.rows

    def row(self) -> dict[str, object]:
        return {
            "Rows": self.rows,
            "Format": self.file_format,
            "File MiB": self.file_mib,
            "Seconds": f"{self.seconds:.1f}",
            "µs per row": self.microseconds_per_row,
            "Peak MiB": self.peak_mib,
        }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--rows",
        nargs="+",
        type=positive_integer,
        default=[10_000, 30_000, 1_000_000],
        metavar="N",
        help="the sizes of the files (default: 10000 30000 1000000)",
    )
    parser.add_argument("--formats", nargs="+", choices=FORMATS, default=FORMATS, help="their formats (default: both)")
    parser.add_argument("--against", type=os.path.abspath, metavar="PATH", help="compare with this other binary")
    add_number(parser, "--rounds", 5, "the number of runs of each build, with --against")


def main(options: argparse.Namespace) -> None:
    if options.against:
        compare_builds(options)
        return

    results: list[Result] = []
    for rows in sorted(options.rows):
        with Testbed(options.binary) as testbed:
            instance = start_with_unknown_records(testbed, Embedded(testbed), rows)
            results += [measure(testbed, instance, file_format, rows) for file_format in options.formats]

    print(f"Build: {options.build}.\n")
    print(table([result.row() for result in results]))

    if any(result.peak_mib >= MAX_MEMORY_MIB for result in results):
        raise BenchmarkError(f"missed the target: less than {MAX_MEMORY_MIB} MiB")
    for file_format in options.formats:
        times = [result.microseconds_per_row for result in results if result.file_format == file_format]
        if times[-1] > MAX_SLOWDOWN * times[0]:
            raise BenchmarkError(f"missed the target: the time per row grows with the {file_format} file")


def compare_builds(options: argparse.Namespace) -> None:
    rows = min(options.rows)
    lines = []
    medians = []
    for kind in (Embedded, Redis):
        log(f"comparing the builds on {kind.name}")
        rounds = [
            [time_runs(binary, kind, rows) for binary in (options.binary, options.against)]
            for _ in range(options.rounds)
        ]

        for run in ("dry", "real"):
            this, that = zip(*((ours[run], theirs[run]) for ours, theirs in rounds), strict=True)
            medians.append(statistics.median(a / b for a, b in zip(this, that, strict=True)))
            times = {"This build": spread(this), "That build": spread(that), "Ratio": ratio(this, that)}
            lines.append({"Store": kind.name, "Run": run} | times)

    print(f"Build: {options.build}. Times are in µs per row, for {rows:,} rows.\n")
    print(table(lines))
    if max(medians) > MAX_RATIO:
        raise BenchmarkError(f"missed the target: a ratio of at most {MAX_RATIO}")


def time_runs(binary: Path, kind: Callable[[Testbed], Store], rows: int) -> dict[str, float]:
    """Returns the microseconds per row of a dry run, and of the real run that follows it."""
    with Testbed(binary) as testbed:
        instance = start_with_unknown_records(testbed, kind(testbed), rows)
        file = write_verdicts(testbed, instance, "csv")

        times = {}
        for run, flags, summary in (("dry", ["--dry-run"], "to resolve"), ("real", [], "resolved")):
            started = time.monotonic()
            process = testbed.start(resolve_command(instance, file, *flags))
            process.child.wait()
            times[run] = (time.monotonic() - started) * 1e6 / rows

            if f"\n{rows} {summary}," not in process.last_output():
                raise BenchmarkError(f"keys resolve did not accept {rows} rows: {process.last_output()}")
        return times


def resolve_command(instance: Oncegate, file: Path, *flags: str) -> list[str | Path]:
    options = ["--reason", "checked against the ledger", "--config", instance.file]
    return [instance.binary, "keys", "resolve", "--from", file, *flags, *options]


def start_with_unknown_records(testbed: Testbed, store: Store, count: int) -> Oncegate:
    first = testbed.oncegate(store, SETTINGS)
    with testbed.upstream.holding(first.port, [KEY]):
        pass
    first.process.stop()

    if isinstance(store, Embedded):
        store.copy_record(count - 1, unique=KEY.encode())
    else:
        store.copy_record(count - 1)
    instance: Oncegate = testbed.oncegate(store, SETTINGS).instance
    return instance


def measure(testbed: Testbed, instance: Oncegate, file_format: str, rows: int) -> Result:
    log(f"measuring {rows:,} rows of {file_format}")
    file = write_verdicts(testbed, instance, file_format)

    started = time.monotonic()
    process = testbed.start(resolve_command(instance, file, "--dry-run"))
    peak = 0
    while process.is_running():
        peak = max(peak, process.peak_memory())
        time.sleep(0.05)
    seconds = time.monotonic() - started

    output = process.last_output()
    if process.child.returncode != 0 or f"\n{rows} to resolve," not in output:
        raise BenchmarkError(f"keys resolve did not accept {rows} rows: {output}")

    file_mib = file.stat().st_size / MIB
    file.unlink()
    process.log.unlink()
    return Result(rows, file_format, file_mib, seconds, peak / MIB)


def write_verdicts(testbed: Testbed, instance: Oncegate, file_format: str) -> Path:
    """Exports the records, and fills in their verdicts."""
    file: Path = testbed.new_path(f"verdicts.{file_format}")
    command = [instance.binary, "keys", "list", "--format", file_format, "--config", instance.file]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as export, file.open("w") as output:
        fill_in = fill_in_csv if file_format == "csv" else fill_in_json
        fill_in(export.stdout or [], output)

    if export.returncode != 0:
        raise BenchmarkError("keys list failed")
    return file


def fill_in_csv(export: Iterable[str], output: TextIO) -> None:
    reader = csv.DictReader(export)
    writer = csv.DictWriter(output, reader.fieldnames or [])
    writer.writeheader()
    writer.writerows(row | new_verdict() for row in reader)


def fill_in_json(export: Iterable[str], output: TextIO) -> None:
    blank = '"verdict": ""'
    for line in export:
        output.write(line.replace(blank, json.dumps(new_verdict())[1:-1]) if blank in line else line)


def new_verdict() -> dict[str, str]:
    """Returns a verdict with a body of about 200 bytes, which has its own IDs."""
    payment = {
        "id": f"pay_{os.urandom(12).hex()}",
        "order_id": os.urandom(8).hex(),
        "amount": int.from_bytes(os.urandom(2)),
        "currency": "EUR",
        "status": "succeeded",
        "payment_method": {"type": "card", "brand": "visa"},
    }
    return {"verdict": "executed", "status": "201", "body": json.dumps(payment), "content_type": "application/json"}
