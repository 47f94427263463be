"""Sends typical load to an instrumented binary, so that docker/release can optimize it. Takes about two minutes.

Usage: python3 -m harness.train BINARY
"""

import os
import sys
import uuid

from . import payment
from .load import LoadRunner
from .payment import Scope
from .postgres import Postgres, run, temporary_testbed
from .processes import BenchmarkError

# Workload, path, connections and seconds. First executions cost the most, so they get the most weight.
PAYMENT_RUNS = [("first", payment.PATH, 32, 6), ("first", payment.PATH, 1, 2), ("replay", payment.PATH, 32, 2)]
# These have no encryption, so they also cover compression.
OTHER_RUNS = [
    ("first", payment.PATH, 32, 1),
    ("first", "/large/64k", 8, 1),
    ("replay", payment.PATH, 32, 1),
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


def send_http2(testbed, server):
    """h2load cannot vary a header, so this sends one first execution and then replays."""
    headers = {**payment.HEADERS, "Idempotency-Key": uuid.uuid4()}
    # h2load sets these itself.
    del headers["Host"], headers["Content-Length"]
    options = ["--duration=1", "--max-concurrent-streams=32", f"--data={testbed.write('body', payment.BODY.decode())}"]
    options += [f"--header={name.lower()}: {value}" for name, value in headers.items()]
    run(["h2load", *options, f"http://127.0.0.1:{server.port}{payment.PATH}"])


def train(testbed):
    load = TrainingRunner(testbed)

    def exercise(server, runs):
        for arguments in runs:
            load.run(server, *arguments)
        send_http2(testbed, server)
        testbed.stop(server.process)
        if server.process.child.returncode != 0:
            raise BenchmarkError("oncegate did not exit normally, so it has not written its profile")

    for url in (testbed.new_redis_url(), testbed.new_embedded_url(), Postgres(testbed).new_url()):
        exercise(testbed.tutorial(url), PAYMENT_RUNS)
    exercise(testbed.tutorial(testbed.new_redis_url(), Scope.LOOKUP), PAYMENT_RUNS)
    exercise(testbed.tutorial(testbed.new_redis_url(), Scope.JWT, workers="2"), PAYMENT_RUNS)
    for store in ("redis", "embedded"):
        # An instrumented binary is slow, and build machines are often busy.
        exercise(testbed.oncegate(store, timeout="10s", lease="40s"), OTHER_RUNS)


def main():
    with temporary_testbed(os.path.abspath(sys.argv[1])) as testbed:
        train(testbed)


if __name__ == "__main__":
    main()
