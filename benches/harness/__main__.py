"""Defines and runs the scenarios of benches/run."""

import argparse
import concurrent.futures
import functools
import os
import sys
import time
from pathlib import Path

from . import apps, payment, report
from .idle import measure_idle_memory
from .load import LoadRunner
from .payment import Scope
from .postgres import CONNECTIONS, Postgres, temporary_testbed
from .processes import BenchmarkError, free_port
from .sizes import measure_record_sizes
from .testbed import Server

# The scenarios of RESULTS.md. Large responses are last, because the stores stay busy with them afterwards.
SCENARIOS = ["payment", "latency", "persistence", "middleware", "small", "idle", "large"]


def log_progress(text):
    print(text, file=sys.stderr, flush=True)


def cases_of(proxies, workload):
    """Returns a case, which is (server, workload, label), for each of the named instances."""
    return [(proxy, workload, f"oncegate, {report.WORKLOADS[workload]}, {name}") for name, proxy in proxies.items()]


class Benchmark:
    """Has a method for each scenario, which returns its results. Servers start when a scenario first needs them."""

    def __init__(self, options, testbed):
        self.options, self.testbed, self.runner = options, testbed, LoadRunner(testbed)

    def payment(self):
        cases = self.payment_cases
        if self.options.against:
            others = self.start_payment_cases(self.options.against)
            others = [(server, workload, label + report.OTHER) for server, workload, label in others]
            cases = [case for pair in zip(cases, others) for case in pair]
        return self.rounds([*self.nginx_cases, *cases], payment.PATH, rounds=7)

    def latency(self):
        cases = [self.no_proxy(), *self.nginx_cases, *self.payment_cases]
        return self.rounds(cases, payment.PATH, connections=1)

    def persistence(self):
        port = free_port()
        self.testbed.start_redis(port, "--appendonly", "yes", "--appendfsync", "always")

        instances = {
            "no persistence": (self.testbed.new_redis_url(), Scope.TOKEN),
            "no persistence" + report.LOOKUP: (self.testbed.new_redis_url(), Scope.LOOKUP),
            "`appendfsync always`": (f"redis://127.0.0.1:{port}/0", Scope.TOKEN),
            "`appendfsync always`" + report.LOOKUP: (f"redis://127.0.0.1:{port}/1", Scope.LOOKUP),
        }
        with concurrent.futures.ThreadPoolExecutor() as pool:
            proxies = dict(zip(instances, pool.map(self.testbed.tutorial, *zip(*instances.values()))))

        return self.rounds([self.no_proxy(), *cases_of(proxies, "first")], payment.PATH, connections=1, rounds=7)

    def middleware(self):
        return self.rounds(apps.cases(self.testbed, self.options.target), payment.PATH)

    def small(self):
        cases = [
            self.nginx(),
            (self.testbed.haproxy(), "first", "HAProxy"),
            (self.default_proxies["Redis"], "unprotected", "oncegate, no key"),
            *cases_of(self.default_proxies, "first"),
            *cases_of({"Redis": self.default_proxies["Redis"]}, "replay"),
        ]
        return self.rounds(cases, "/200")

    def idle(self):
        return measure_idle_memory(self.testbed, log_progress)

    def large(self):
        return self.rounds([self.nginx(), *cases_of(self.default_proxies, "first")], "/large/64k")

    def sizes(self):
        return measure_record_sizes(self.options.binary)

    def rounds(self, cases, path, connections=CONNECTIONS, rounds=3):
        """Warms up, then runs every case once per round, so that background noise affects all cases equally."""
        for server, workload, _ in cases:
            self.runner.run(server, workload, path, connections, 1)

        results = {label: [] for _, _, label in cases}
        for _ in range(self.options.rounds or rounds):
            for server, workload, label in cases:
                results[label].append(self.runner.run(server, workload, path, connections, self.options.seconds))
        return results

    def no_proxy(self):
        return Server("upstream", self.testbed.upstream, self.testbed.upstream_port), "first", "no proxy"

    def nginx(self, access_log=False, has_lookup=False):
        label = "nginx" + (report.LOOKUP if has_lookup else "")
        return self.testbed.plain_nginx(access_log, has_lookup), "first", label

    @functools.cached_property
    def nginx_cases(self):
        return [self.nginx(access_log=True), self.nginx(access_log=True, has_lookup=True)]

    @functools.cached_property
    def default_proxies(self):
        return {"Redis": self.testbed.oncegate("redis"), "embedded": self.testbed.oncegate("embedded")}

    @functools.cached_property
    def postgres(self):
        return Postgres(self.testbed)

    @functools.cached_property
    def payment_cases(self):
        return self.start_payment_cases(self.options.binary)

    def start_payment_cases(self, binary):
        """Starts the instances together, because each one waits for ten seconds on an empty Redis."""
        urls = {
            "Redis": self.testbed.new_redis_url(),
            "PostgreSQL": self.postgres.new_url(),
            "embedded": self.testbed.new_embedded_url(),
        }
        start = functools.partial(self.testbed.tutorial, binary=binary)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            with_lookup = pool.submit(start, self.testbed.new_redis_url(), Scope.LOOKUP)
            with_jwt = pool.submit(start, self.testbed.new_redis_url(), Scope.JWT)
            proxies = dict(zip(urls, pool.map(start, urls.values())))
        proxies["PostgreSQL"].store = self.postgres

        other_scopes = {"Redis" + report.LOOKUP: with_lookup.result(), "Redis, `jwt:sub`": with_jwt.result()}
        return cases_of({**proxies, **other_scopes}, "first") + cases_of(proxies, "replay")


def main():
    parser = argparse.ArgumentParser(prog="benches/run")
    parser.add_argument("--only", type=lambda text: text.split(","), default=SCENARIOS)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--seconds", type=int, default=1)
    parser.add_argument("--binary", required=True, type=os.path.abspath)
    parser.add_argument("--build", default="custom binary", help="description of the binary, for the report")
    parser.add_argument("--against", type=os.path.abspath)
    parser.add_argument("--against-build", default="another custom binary", help="description of the second binary")
    parser.add_argument("--target", required=True)
    options = parser.parse_args()
    if unknown := set(options.only) - {*SCENARIOS, "sizes"}:
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")

    started, results, failed = time.monotonic(), {}, []
    # /tmp may be a tmpfs, which would make syncs free.
    with temporary_testbed(options.binary, parent="/var/tmp") as testbed:
        sync_us = report.median_sync_time(testbed.directory)
        benchmark = Benchmark(options, testbed)
        for scenario in options.only:
            log_progress(f"{time.monotonic() - started:3.0f} s: {scenario}")
            try:
                results[scenario] = getattr(benchmark, scenario)()
            except BenchmarkError as error:
                log_progress(f"{scenario}: {error}")
                failed.append(scenario)

    text = report.render(results, failed, options, sync_us, time.monotonic() - started)
    print(text)
    if options.only == SCENARIOS:
        (Path(__file__).resolve().parents[1] / "RESULTS.md").write_text(text, encoding="utf-8")
    return 1 if failed else 0


sys.exit(main())
