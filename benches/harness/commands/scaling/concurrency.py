"""Varies the number of connections to one instance, and the number of instances on one Redis."""

import itertools
import os

from harness import BenchmarkError
from harness.cli import log
from harness.load import CONNECTIONS, Load, Workload
from harness.nginx import MAX_CONNECTIONS, MAX_OPEN_FILES
from harness.report import MIB, median
from harness.stores import Redis
from harness.testbed import PLAIN, Testbed

from .tables import dated_section, load_cells

# An unprotected request takes two files, and oncegate needs a few more of its own.
MAX_THOUSANDS = min(10, (MAX_OPEN_FILES - 100) // 2000)
CONNECTION_COUNTS = (10, 100, 1000, 1000 * MAX_THOUSANDS)
INSTANCE_COUNTS = (1, 2, 3, 4)

# With 10,000 connections, a request waits for more than the default timeouts allow.
LONG_TIMEOUT = {"store.timeout": "10s", "upstream.connect_timeout": "10s", "defaults.lease": "40s"}


def connections(options):
    if MAX_THOUSANDS <= 1:
        raise BenchmarkError(f"the open file limit is {MAX_OPEN_FILES}; raise `ulimit -Hn` to 21000 or more")

    results = {case: [] for case in itertools.product(Workload, CONNECTION_COUNTS)}
    with Testbed(options.binary) as testbed:
        redis = Redis(testbed)
        for _, count, workload in itertools.product(range(options.rounds), CONNECTION_COUNTS, Workload):
            # Unless they are staggered, all requests reach the upstream together and exhaust the open files.
            load = Load(
                options.seconds + count // 1000, workload=workload, connections=count, is_staggered=count >= 1000
            )
            proxy = testbed.oncegate(redis, PLAIN | LONG_TIMEOUT)
            results[workload, count].append(measure_and_stop([proxy], load))

    method = (
        f"one instance with one worker, on Redis. {options.rounds} rounds of {options.seconds} s, plus 1 s per 1,000 "
        "connections. Connections start within two seconds and send requests back to back. To avoid rejections, "
        f"`server.max_connections` is {MAX_CONNECTIONS:,}, `upstream.max_connections` is 1,024, `store.timeout` and "
        "`upstream.connect_timeout` are 10 s, and `lease` is 40 s."
    )
    rows = [
        {"": workload, "connections": count, **load_cells(runs), "memory MiB": median(runs, "memory") / MIB}
        for (workload, count), runs in results.items()
    ]
    return dated_section("Connections", method, options.build, rows)


def instances(options):
    workloads = (Workload.FIRST, Workload.REPLAY)

    results = {case: [] for case in itertools.product(workloads, INSTANCE_COUNTS)}
    with Testbed(options.binary) as testbed:
        redis = Redis(testbed)
        for _, count, workload in itertools.product(range(options.rounds), INSTANCE_COUNTS, workloads):
            proxies = [testbed.oncegate(redis) for _ in range(count)]
            results[workload, count].append(measure_and_stop(proxies, Load(options.seconds, workload=workload)))

    method = (
        f"instances with one worker and {CONNECTIONS} connections each, on one Redis. {options.rounds} rounds of "
        f"{options.seconds} s. The instances share {os.cpu_count()} cores with Redis, the upstream and the load "
        "generator, so total throughput is limited by the machine. Compare the CPU per request instead."
    )
    rows = [
        {
            "": workload,
            "instances": count,
            **load_cells(runs),
            "Redis CPU µs per request": f"{median(runs, 'store_cpu'):.1f}",
        }
        for (workload, count), runs in results.items()
    ]
    return dated_section("Instances", method, options.build, rows)


def measure_and_stop(proxies, load):
    log(f"{load.workload}: {load.connections:,} connections to each of {len(proxies)}")
    measurement = load.measure(*proxies)
    # Memory may have been released since the load ended.
    measurement.memory = proxies[0].process.peak_memory()

    for proxy in proxies:
        proxy.process.stop()
    return measurement
