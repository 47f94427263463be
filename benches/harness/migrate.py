"""Measures the rate and the peak memory of `oncegate migrate`, from the embedded store to PostgreSQL and to Redis."""

import argparse
import contextlib
import os
import shutil
import statistics
import sys
import time

from .load import LoadRunner, post
from .postgres import CONNECTIONS, Postgres, temporary_testbed
from .processes import BenchmarkError, free_port, returns_200
from .records import copy_in_file
from .testbed import Server

# The targets: the rate of copies relative to that of first executions, and the peak memory in MiB.
MIN_RATIO = 0.5
MAX_MEMORY = 200
KEY = "the-original"

CONFIG = """
[server]
listen = "127.0.0.1:{port}"
[admin]
listen = "127.0.0.1:{admin}"
[upstream]
url = "http://127.0.0.1:{upstream}"
[store]
url = "{store}"
namespace = "{namespace}"
timeout = "2s"
[defaults]
max_response_body = "2MiB"
[log]
level = "error"
"""


class Instance:
    """The configuration of an instance on one namespace of a store."""

    # All have one address, because the Host header is part of a request's fingerprint.
    port = free_port()

    def __init__(self, testbed, store, namespace):
        self.testbed, self.admin = testbed, free_port()
        ports = {"port": self.port, "admin": self.admin, "upstream": testbed.upstream_port}
        self.file = testbed.write(f"{self.admin}.toml", CONFIG.format(store=store, namespace=namespace, **ports))

    @contextlib.contextmanager
    def running(self):
        command = [self.testbed.binary, "run", "--config", self.file]
        process = self.testbed.start(command, "oncegate", self.port, {"TOKIO_WORKER_THREADS": "1"})
        process.wait_until(lambda: returns_200(f"http://127.0.0.1:{self.admin}/readyz"), "become ready")
        yield Server("oncegate", process, self.port)
        self.testbed.stop(process)


def create_source(testbed, namespace, path, records):
    """Executes one request, and repeats its record under random IDs. Returns the store's file."""
    file = os.path.join(testbed.directory, f"{namespace}.db")
    with Instance(testbed, f"file:{file}", namespace).running() as server:
        if post(server.port, path, KEY) != 200:
            raise BenchmarkError(f"the request to {path} failed")
    copy_in_file(file, records - 1)
    return file


def migrate(testbed, source, destination, records):
    """Returns the duration in seconds and the peak memory in MiB."""
    # A store can be moved only once, so each destination gets its own copy.
    copy = shutil.copy(source, f"{source}.copy")
    command = [testbed.binary, "migrate", "--from", f"file:{copy}", "--config", destination.file]
    started, peak = time.monotonic(), 0
    process = testbed.start(command, f"migrate-{destination.admin}", None)
    while process.child.poll() is None:
        peak = max(peak, process.memory("VmHWM"))
        time.sleep(0.1)
    seconds = time.monotonic() - started
    os.remove(copy)
    with open(process.log) as log:
        output = log.read()
    if process.child.returncode or not output.startswith(f"copied {records} record"):
        raise BenchmarkError(f"the migration failed: {output}")
    return seconds, peak / 2**20


def check_replay(load, destination, path):
    with destination.running() as server:
        before = load.testbed.upstream_requests()
        if post(server.port, path, KEY) != 200 or load.testbed.upstream_requests() != before:
            raise BenchmarkError("the copied record was not replayed")


def first_executions(load, instance, options):
    """Returns the median rate."""
    with instance.running() as server:
        runs = [load.run(server, "first", "/200", CONNECTIONS, options.seconds) for _ in range(options.rounds)]
    return statistics.median(run.rate for run in runs)


def main():
    parser = argparse.ArgumentParser(prog="benches/migrate")
    parser.add_argument("--binary", required=True, type=os.path.abspath)
    parser.add_argument("--build", default="custom binary", help="description of the binary, for the report")
    for name, default in {"records": 1_000_000, "large-records": 500, "rounds": 3, "seconds": 5}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    with temporary_testbed(options.binary) as testbed:
        postgres, load = Postgres(testbed), LoadRunner(testbed)
        stores = {
            "PostgreSQL": f"postgres://postgres@127.0.0.1:{postgres.port}/postgres",
            "Redis": f"redis://127.0.0.1:{testbed.redis_port}/0",
        }
        # Measured while both stores are empty and idle, which is when they are fastest.
        rates = {name: first_executions(load, Instance(testbed, url, "load"), options) for name, url in stores.items()}
        print(f"Build: {options.build}. First executions use {CONNECTIONS} connections.\n")
        print("| Destination | Records | Response | Seconds | Copies/s | First executions/s | Ratio | Peak MiB |")
        print("|---|---|---|---|---|---|---|---|")
        is_missed = False
        for size, path, records in [("200B", "/200", options.records), ("1MiB", "/large/1m", options.large_records)]:
            source = create_source(testbed, size, path, records)
            for name, url in stores.items():
                destination = Instance(testbed, url, size)
                seconds, memory = migrate(testbed, source, destination, records)
                check_replay(load, destination, path)
                rate, comparison = records / seconds, "– | –"
                if path == "/200":
                    comparison = f"{rates[name]:,.0f} | {rate / rates[name]:.2f}"
                    is_missed |= rate < MIN_RATIO * rates[name]
                is_missed |= memory >= MAX_MEMORY
                row = f"| {name} | {records:,} | {size} | {seconds:.1f} | {rate:,.0f} | {comparison} | {memory:.0f} |"
                print(row, flush=True)
    if is_missed:
        sys.exit(f"missed a target: a ratio of at least {MIN_RATIO}, in less than {MAX_MEMORY} MiB")


if __name__ == "__main__":
    main()
