"""Measures scaling with the number of connections, instances and records, and a search. Run it with benches/scaling."""

import argparse
import concurrent.futures
import datetime
import os
import re
import sys

from .load import LoadRunner
from .postgres import CONNECTIONS, temporary_testbed
from .processes import BenchmarkError
from .records import EXPIRY_FACTOR, FILL_CONNECTIONS, STORES, Growth
from .report import WORKLOADS, median
from .search import MAX_RATIO, Search
from .testbed import MAX_CONNECTIONS, MAX_OPEN_FILES, Server

REPORT_PATH = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "SCALING.md")

COLUMNS = {
    "requests/s": lambda results: f"{median(results, 'rate'):,.0f}",
    "CPU µs per request": lambda results: f"{median(results, 'cpu'):.1f}",
    "Redis CPU µs per request": lambda results: f"{median(results, 'store'):.1f}",
    "p50 µs": lambda results: f"{median(results, 'p50'):,.0f}",
    "p99 µs": lambda results: f"{median(results, 'p99'):,.0f}",
    "memory MiB": lambda results: f"{median(results, 'memory') / 2**20:.0f}",
}

RECORD_COLUMNS = {
    "deleted": lambda sample: f"{sample.deleted:,}",
    "requests/s": lambda sample: f"{sample.load.rate:,.0f}",
    "CPU µs per request": lambda sample: f"{sample.load.cpu:.1f}",
    "p50 µs": lambda sample: f"{sample.load.p50:,.0f}",
    "p99 µs": lambda sample: f"{sample.load.p99:,.0f}",
    "memory MiB": lambda sample: f"{sample.load.memory / 2**20:.0f}",
    "store MiB": lambda sample: f"{sample.size / 2**20:,.0f}",
    "bytes per record": lambda sample: f"{sample.size / sample.records:,.0f}",
}

SEARCH_COLUMNS = {
    "seconds, idle": lambda result: f"{result.idle_seconds:.1f}",
    "records/s, idle": lambda result: f"{result.records / result.idle_seconds:,.0f}",
    "records/s, during payments": lambda result: f"{result.busy_rate:,.0f}",
    "payments/s, no search": lambda result: f"{median(result.without_search, 'rate'):,.0f}",
    "payments/s, search": lambda result: f"{median(result.with_search, 'rate'):,.0f}",
    "p99 µs, no search": lambda result: f"{median(result.without_search, 'p99'):,.0f}",
    "p99 µs, search": lambda result: f"{median(result.with_search, 'p99'):,.0f}",
    "p99 ratio": lambda result: f"{p99_ratio(result):.2f}",
}


def p99_ratio(result):
    return median(result.with_search, "p99") / median(result.without_search, "p99")


class ScalingRunner(LoadRunner):
    """Sends load to one or more instances at the same time."""

    def measure(self, workload, count, connections, seconds, **settings):
        """Starts `count` instances and divides `connections` among them."""
        instances = [self.testbed.oncegate("redis", **settings) for _ in range(count)]
        server = Server(f"oncegate × {count}, {connections} connections", instances[0].process, instances[0].port)
        server.instances, server.extra_processes = instances, [instance.process for instance in instances[1:]]
        print(f"{server.name}: {workload}", file=sys.stderr, flush=True)
        try:
            # Each instance needs its own records, because the Host header is part of the fingerprint.
            for instance in instances if workload == "replay" else []:
                self.prime(instance, "/200")
            measurement = self.run(server, workload, "/200", connections, seconds)
        except BenchmarkError as error:
            with open(instances[0].process.log, errors="replace") as log:
                raise BenchmarkError(f"{error}\n{log.read()[-1000:]}") from None
        # Use the peak, because memory may have been released since the load ended.
        measurement.memory = instances[0].process.memory("VmHWM")
        for instance in instances:
            self.testbed.stop(instance.process)
        return measurement

    def wrk(self, server, path, keys, prefix, connections, seconds):
        prefixes = [self.prime(instance, path) if keys.isdigit() else self.prefix() for instance in server.instances]
        load, per_instance = super().wrk, connections // len(server.instances)
        with concurrent.futures.ThreadPoolExecutor(len(server.instances)) as pool:
            results = list(
                pool.map(
                    lambda instance, prefix: load(instance, path, keys, prefix, per_instance, seconds),
                    server.instances,
                    prefixes,
                )
            )
        total = {
            name: sum(result[name] for result in results)
            for name in ("requests", "error_responses", "transport_errors")
        }
        return total | {name: max(result[name] for result in results) for name in ("us", "p50", "p99")}

    @staticmethod
    def command(server, path, keys, prefix, connections, seconds):
        command = LoadRunner.command(server, path, keys, prefix, connections, seconds)
        # Stagger the start. Otherwise all requests reach the upstream together and exhaust the open file limit.
        return command + [str(connections)] if connections >= 1000 else command


def connections(runner, options):
    counts, workloads, results = (10, 100, 1000, 10000), ("unprotected", "first", "replay"), {}
    if MAX_OPEN_FILES < 2 * counts[-1]:
        raise BenchmarkError(f"the open file limit is {MAX_OPEN_FILES}; raise `ulimit -Hn` to {2 * counts[-1]} or more")
    for _ in range(options.rounds):
        for count in counts:
            # Run replay last: it leaves no upstream requests in flight to be counted in the next run.
            for workload in workloads:
                seconds = options.seconds + count // 1000
                measurement = runner.measure(workload, 1, count, seconds, timeout="10s", lease="40s")
                results.setdefault((workload, count), []).append(measurement)
    method = (
        f"one instance with one worker, on Redis. {options.rounds} rounds of {options.seconds} s, plus 1 s per 1,000 "
        "connections. Connections start within two seconds and send requests back to back. To avoid rejections, "
        f"`server.max_connections` is {MAX_CONNECTIONS:,}, `upstream.max_connections` is 1,024, `store.timeout` is "
        "10 s and `lease` is 40 s."
    )
    rows = {
        f"{WORKLOADS[workload]} | {count:,}": results[workload, count] for workload in workloads for count in counts
    }
    columns = {name: cell for name, cell in COLUMNS.items() if not name.startswith("Redis")}
    return section("Connections", options.build, method, rows, columns)


def instances(runner, options):
    counts, workloads, results = (1, 2, 3, 4), ("first", "replay"), {}
    for _ in range(options.rounds):
        for count in counts:
            for workload in workloads:
                results.setdefault((workload, count), []).append(
                    runner.measure(workload, count, 32 * count, options.seconds)
                )
    method = (
        f"instances with one worker and 32 connections each, on one Redis. {options.rounds} rounds of "
        f"{options.seconds} s. The instances share {os.cpu_count()} cores with Redis, the upstream and the load "
        "generator, so total throughput is limited by the machine. Compare the CPU per request instead."
    )
    rows = {f"{WORKLOADS[workload]} | {count}": results[workload, count] for workload in workloads for count in counts}
    columns = {name: cell for name, cell in COLUMNS.items() if not name.startswith("memory")}
    return section("Instances", options.build, method, rows, columns)


def records(_runner, options):
    seconds, rows = options.rounds * options.seconds, {}
    for store in STORES:
        # Each store gets its own servers, so that its background work ends before the next one is measured.
        with temporary_testbed(options.binary) as testbed:
            for phase, sample in Growth(testbed, store(testbed)).measure(options.records, seconds):
                rows[f"{store.name}, {phase} | {sample.records:,}"] = sample
                cells = (f"{cell(sample)} {name}" for name, cell in RECORD_COLUMNS.items())
                print(f"{store.name}, {phase}: {sample.records:,} records", *cells, sep="; ", file=sys.stderr)
    method = (
        f"one instance with one worker, on {os.cpu_count()} cores that it shares with the store, the upstream and the "
        f"load generator. Every record comes from an HTTP request with a 200-byte response. {FILL_CONNECTIONS} "
        f"connections fill the store, and each row is one run of first executions on {CONNECTIONS} connections, for "
        f"{seconds} s. The second half of the records start to expire once the store is full, as fast as they were "
        f"written, and the last row covers the first {EXPIRY_FACTOR * seconds} s of that. Counts and sizes are taken "
        "after each run. CPU and memory are oncegate's. The store's size is that of the embedded store's file or "
        "PostgreSQL's table and indexes, which do not shrink and exclude the write-ahead log, or Redis's "
        "`used_memory`. PostgreSQL has its default settings, Redis has no persistence, and `store.timeout` is 5 s."
    )
    return section("Records", options.build, method, rows, RECORD_COLUMNS)


def search(_runner, options):
    rows = {}
    for store in STORES:
        with temporary_testbed(options.binary) as testbed:
            result = Search(testbed, store(testbed), options.records).measure(options.rounds, options.seconds)
        rows[f"{store.name} | {result.records:,}"] = result
        cells = (f"{cell(result)} {name}" for name, cell in SEARCH_COLUMNS.items())
        print(store.name, *cells, sep="; ", file=sys.stderr)
    method = (
        f"one instance with one worker, which serves both the search and the payments, on {os.cpu_count()} cores that "
        "it shares with the store, the upstream and the load generator. The records are copies of one with two "
        "references and a 200-byte response, inserted in bulk. The search sends the console's requests, and finds one "
        f"order. It first reads the whole store while that is idle. Then {options.rounds} runs of first executions "
        f"without a search alternate with as many during one, each on {CONNECTIONS} connections for {options.seconds} "
        f"s. The target is a p99 ratio of at most {MAX_RATIO}."
    )
    text = section("Search", options.build, method, rows, SEARCH_COLUMNS, varied="records")
    if any(p99_ratio(result) > MAX_RATIO for result in rows.values()):
        sys.exit(f"{text}\n\nmissed the target: a search raised the p99 of payments more than {MAX_RATIO} times")
    return text


def section(title, build, method, rows, columns, varied=None):
    lines = [f"## {title}", "", f"Measured on {datetime.date.today():%Y-%m-%d}: {method} Build: {build}.", ""]
    lines += [f"| | {varied or title.lower()} | {' | '.join(columns)} |", "|---" * (len(columns) + 2) + "|"]
    lines += [
        f"| {name} | {' | '.join(cell(results) for cell in columns.values())} |" for name, results in rows.items()
    ]
    return "\n".join(lines)


def write(sections):
    """Writes each section to the report, replacing an existing section with the same title."""
    with open(REPORT_PATH) as file:
        text = file.read()
    by_title = {item.partition("\n")[0]: item.strip() for item in re.split(r"^(?=## )", text, flags=re.M) + sections}
    with open(REPORT_PATH, "w") as file:
        file.write("\n\n".join(by_title.values()) + "\n")


def main():
    parser = argparse.ArgumentParser(prog="benches/scaling")
    scenarios = {"connections": connections, "instances": instances, "records": records, "search": search}
    parser.add_argument("scenarios", nargs="+", choices=scenarios)
    parser.add_argument("--binary", required=True, type=os.path.abspath)
    parser.add_argument("--build", default="custom binary", help="description of the binary, for the report")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--write", action="store_true")
    options = parser.parse_args()
    for scenario in options.scenarios:
        with temporary_testbed(options.binary) as testbed:
            text = scenarios[scenario](ScalingRunner(testbed), options)
        print(text + "\n", flush=True)
        if options.write:
            write([text])


if __name__ == "__main__":
    main()
