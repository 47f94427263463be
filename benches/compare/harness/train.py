"""Sends typical load to an instrumented binary, so that docker/release can optimize it. Takes about a minute.

Usage: python3 -m harness.train BINARY
"""

import os
import sys

from .load import BODY, HEADERS, LoadRunner
from .postgres import Postgres, run, start_oncegate, temporary_testbed
from .processes import BenchmarkError

# Workload, path, connections and seconds. First executions cost the most, so they get the most weight.
RUNS = [
    ("first", "/200", 32, 6),
    ("first", "/200", 1, 2),
    ("first", "/large/64k", 8, 1),
    ("replay", "/200", 32, 2),
    ("replay", "/large/64k", 8, 1),
    ("conflict", "/200", 8, 1),
    ("unprotected", "/200", 32, 1),
]


class TrainingRunner(LoadRunner):
    """Tolerates the timeouts and late requests of a busy machine, which would invalidate a measurement."""

    def validate(self, server, workload, result, executed, uncounted):
        """Raises only if no request took the workload's path, because the profile would then lack it."""
        errors = result["error_responses"]
        if (errors if workload == "conflict" else result["requests"] - errors) == 0:
            raise BenchmarkError(f"{server.name}, {workload}: no request got the expected status: {result}")


def send_http2(testbed, server, key):
    """h2load cannot vary a header, so this sends one first execution and then replays."""
    headers = [f"--header={name.lower()}: {value}" for name, value in {**HEADERS, "Idempotency-Key": key}.items()]
    options = ["--duration=1", "--max-concurrent-streams=32", f"--data={testbed.write('body', BODY.decode())}"]
    run(["h2load", *options, *headers, f"http://127.0.0.1:{server.port}/200"])


def train(testbed):
    load = TrainingRunner(testbed)

    def exercise(server, runs):
        for arguments in runs:
            load.run(server, *arguments)
        send_http2(testbed, server, load.prefix())
        testbed.stop(server.process)
        if server.process.child.returncode != 0:
            raise BenchmarkError("oncegate did not exit normally, so it has not written its profile")

    # An instrumented binary is slow, and build machines are often busy.
    patient = {"timeout": "10s", "lease": "40s"}
    for store in ("redis", "embedded"):
        exercise(testbed.oncegate(store, **patient), RUNS)
    exercise(start_oncegate(testbed, Postgres(testbed)), [entry for entry in RUNS if entry[0] in ("first", "replay")])
    # The other instances have one worker and log only errors. Most deployments differ in both.
    os.environ["ONCEGATE_LOG"] = "info"
    exercise(testbed.oncegate("memory", workers="2", **patient), [("first", "/200", 32, 2), ("replay", "/200", 32, 1)])


def main():
    with temporary_testbed(os.path.abspath(sys.argv[1])) as testbed:
        train(testbed)


if __name__ == "__main__":
    main()
