"""Sends typical load to an instrumented binary, so that packaging/release can optimize it.

Takes about two minutes.
"""

import uuid
from dataclasses import replace

from harness import BenchmarkError
from harness.cli import log
from harness.load import Keys, Load, Workload
from harness.payment import PAYMENT, WITH_JWT, WITH_LOOKUP, WITHOUT_LOOKUP
from harness.processes import run
from harness.stores import Embedded, Postgres, Redis
from harness.testbed import PLAIN, WITH_REUSE, Testbed
from harness.upstream import HELD, LARGE_64K, SMALL

# An instrumented binary is slow, and build machines are often busy.
LONG_TIMEOUT = {"store.timeout": "5s"}

# First executions cost the most, so they get the most weight.
PAYMENT_LOADS = [
    Load(seconds=6, request=PAYMENT),
    Load(seconds=2, request=PAYMENT, connections=1),
    Load(seconds=2, request=PAYMENT, workload=Workload.REPLAY),
]

# These run without encryption, so they also cover compression.
PLAIN_LOADS = [
    Load(seconds=1, request=PAYMENT),
    Load(seconds=1, request=LARGE_64K, connections=8),
    Load(seconds=1, request=PAYMENT, workload=Workload.REPLAY),
    Load(seconds=1, request=LARGE_64K, workload=Workload.REPLAY, connections=8),
    Load(seconds=1, request=SMALL, workload=Workload.UNPROTECTED),
]


def add_arguments(parser):
    parser.add_argument("--brief", action="store_true", help="send each load for one second, to check that it works")


def main(options):
    loads = [replace(load, seconds=1) for load in PAYMENT_LOADS] if options.brief else PAYMENT_LOADS

    with Testbed(options.binary) as testbed:
        for store in (Redis, Embedded, Postgres):
            train_payments(testbed, store, WITHOUT_LOOKUP, loads)
        train_payments(testbed, Redis, WITH_LOOKUP, loads)
        train_payments(testbed, Redis, WITH_JWT | WITH_REUSE, loads, workers=2)

        for store in (Redis, Embedded):
            train_other_requests(testbed, store)


def train_payments(testbed, store, settings, loads, workers=1):
    log(f"training payments: {store.name}")
    proxy = testbed.oncegate(store(testbed), settings | LONG_TIMEOUT, workers)

    for load in loads:
        send(proxy, load)
    send_http2(testbed, proxy)
    write_profile(proxy)


def train_other_requests(testbed, store):
    log(f"training other requests: {store.name}")
    proxy = testbed.oncegate(store(testbed), PLAIN | LONG_TIMEOUT)

    for load in PLAIN_LOADS:
        send(proxy, load)
    send_conflicts(proxy)
    send_http2(testbed, proxy)
    write_profile(proxy)


def attempts(load):
    """Yields longer and longer runs, because a busy machine may answer nothing in a short one.

    Raises after the last, because the profile would lack the code that this load exercises.
    """
    for factor in (1, 3, 9):
        yield replace(load, seconds=factor * load.seconds)
    raise BenchmarkError(f"{load.workload}, {load.request.path}: no request got the expected status")


def send(proxy, load):
    """Unlike a measurement, this tolerates the timeouts and late requests of a busy machine."""
    for attempt in attempts(load):
        totals = attempt.send(proxy, attempt.prepare_keys(proxy))
        if totals.requests > totals.error_responses:
            return


def send_conflicts(proxy):
    keys = Keys(count=1)
    with proxy.upstream.holding(proxy.port, keys.cycle()):
        for attempt in attempts(Load(seconds=1, request=HELD, connections=8)):
            totals = attempt.send(proxy, keys)
            if totals.error_responses > 0:
                return


def send_http2(testbed, proxy):
    """h2load cannot vary a header, so this sends one first execution and then replays."""
    headers = PAYMENT.with_key(str(uuid.uuid4())).headers
    # h2load sets these itself.
    del headers["Host"], headers["Content-Length"]

    options = ["--duration=1", "--max-concurrent-streams=32", f"--data={testbed.write('body', PAYMENT.body)}"]
    options += [f"--header={name.lower()}: {value}" for name, value in headers.items()]
    run("h2load", *options, f"http://127.0.0.1:{proxy.port}{PAYMENT.path}")


def write_profile(proxy):
    status = proxy.process.stop()
    if status != 0:
        raise BenchmarkError(f"oncegate exited with {status}, so it has not written its profile")
