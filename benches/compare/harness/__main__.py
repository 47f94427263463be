"""Defines and runs the scenarios of benches/run."""

import argparse
import os
import sys
import tempfile
import time

from . import apps, report
from .idle import measure_idle_memory
from .load import LoadRunner
from .processes import BenchmarkError
from .testbed import Testbed

SCENARIOS = ["32", "cores", "1", "256", "64k", "1m", "h2", "idle", "small", "python", "node"]
QUICK_SCENARIOS = ["32", "cores", "1", "idle"]
# The oncegate cases that --quick measures.
QUICK_CASES = {
    "32": ["unprotected", "first execution, redis", "replay, redis", "replay, memory"],
    "1": ["first execution, redis"],
}
STORES = ("redis", "embedded", "memory")
# The main scenarios use many one-second rounds, so that a burst of background activity affects all cases of a round.
EXTRA_ROUNDS = {"32": 9, "1": 6}
ROUNDS = 3
# These run for two seconds instead of three, to keep the total under 15 minutes.
SHORT_SCENARIOS = ("256", "h2")
# Upper limits, even with --seconds, because these scenarios fill memory.
MAX_SECONDS = {"64k": 2, "1m": 1}


def log_progress(text):
    print(text, file=sys.stderr, flush=True)


class Benchmark:
    """Runs scenarios and collects their results."""

    def __init__(self, options, testbed):
        self.options, self.testbed, self.runner = options, testbed, LoadRunner(testbed)
        self.nginx, self.haproxy = testbed.plain_nginx(), testbed.haproxy()
        self.proxies = {store: testbed.oncegate(store) for store in STORES}
        self.comparison_proxies = {}
        if options.against:
            self.comparison_proxies = {store: testbed.oncegate(store, binary=options.against) for store in STORES}
        self.minimal = {store: testbed.minimal(store) for store in ("redis", "memory")}
        self.results = {}

    def rounds(self, scenario, cases, path, connections, h2=False):
        """Warms up, then runs every case once per round, so that background noise affects all cases equally."""
        for server, workload, _ in cases:
            self.runner.run(server, workload, path, connections, 1, h2)
        rounds = self.options.rounds or EXTRA_ROUNDS.get(scenario, ROUNDS)
        for round_index in range(rounds):
            log_progress(f"{scenario}: round {round_index + 1} of {rounds}")
            for server, workload, name in cases:
                measurement = self.runner.run(server, workload, path, connections, self.seconds(scenario), h2)
                self.results.setdefault(scenario, {}).setdefault(name, []).append(measurement)

    def seconds(self, scenario):
        """Returns the duration of one run."""
        seconds = self.options.seconds or (1 if scenario in EXTRA_ROUNDS else 2 if scenario in SHORT_SCENARIOS else 3)
        return min(seconds, MAX_SECONDS.get(scenario, seconds))

    def cases(self, scenario):
        """Returns a scenario's cases as (server, workload, label)."""
        selected = QUICK_CASES.get(scenario) if self.options.quick else None
        cases = [(self.nginx, "unprotected", "nginx")]
        # HAProxy performs like nginx, so the other scenarios omit it.
        if scenario in ("32", "h2") and not selected:
            cases.append((self.haproxy, "unprotected", "HAProxy"))
        if scenario == "1":
            cases.append((report.DirectUpstream(self.testbed), "unprotected", "upstream, direct"))
        for workload in report.WORKLOADS:
            if workload == "conflict" and scenario in MAX_SECONDS:
                continue
            for store in ("memory",) if workload == "unprotected" else STORES:
                label = report.case_label(workload, store)
                if selected and label not in selected:
                    continue
                cases.append((self.proxies[store], workload, f"oncegate, {label}"))
                if self.comparison_proxies:
                    cases.append((self.comparison_proxies[store], workload, f"oncegate, {label} (other)"))
                if scenario in ("32", "1", "256") and workload != "conflict" and store in self.minimal:
                    cases.append((self.minimal[store], workload, f"minimal proxy, {label}"))
        return cases

    def measure(self, scenario):
        if scenario in ("32", "1", "256"):
            self.rounds(scenario, self.cases(scenario), "/200", int(scenario))
            if scenario == "1":
                self.results["ping"] = report.ping(self.testbed.redis_port)
        elif scenario in ("64k", "1m"):
            self.rounds(scenario, self.cases(scenario), f"/large/{scenario}", 32)
        elif scenario == "h2":
            self.rounds(scenario, self.cases(scenario), "/200", 32, h2=True)
        elif scenario == "cores":
            self.cores()
        elif scenario == "small":
            self.small()
        elif scenario == "idle":
            self.results["idle"] = measure_idle_memory(self.testbed, log_progress)
        else:
            app = apps.prepare(scenario, self.testbed, self.options.target, log_progress)
            if app:
                self.rounds(scenario, apps.cases(app, self.testbed), "/", 32)

    def cores(self):
        """Measures oncegate with its default of one worker per core."""
        cases = [(self.nginx, "unprotected", "nginx")]
        for store in ("redis", "embedded"):
            proxy = self.testbed.oncegate(store, workers=str(os.cpu_count()))
            cases += [
                (proxy, workload, f"oncegate, {report.case_label(workload, store)}") for workload in ("first", "replay")
            ]
        cases.append((proxy, "unprotected", "oncegate, unprotected"))
        self.rounds("cores", cases, "/200", 32)
        for proxy in {case[0] for case in cases[1:]}:
            self.testbed.stop(proxy.process)

    def small(self):
        """Measures how much 1 MiB replays slow down small first executions."""
        proxy = self.proxies["redis"]
        baseline = [(proxy, "first", "no other traffic")]
        self.rounds("small", baseline, "/200", 8)
        with self.runner.in_background(proxy, "/large/1m", 4):
            self.rounds("small", [(proxy, "first", "during 1 MiB replays")], "/200", 8)


def main():
    parser = argparse.ArgumentParser(prog="benches/run")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", type=lambda text: text.split(","))
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--seconds", type=int)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--build", default="custom binary", help="description of the binary, for the report")
    parser.add_argument("--against", type=os.path.abspath)
    parser.add_argument("--against-build", default="another custom binary", help="description of the second binary")
    parser.add_argument("--target", required=True)
    parser.add_argument("--h2-load", required=True)
    parser.add_argument("--minimal-proxy", required=True)
    options = parser.parse_args()
    scenarios = options.only or (QUICK_SCENARIOS if options.quick else SCENARIOS)
    if unknown := set(scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    binary = os.path.abspath(options.binary)
    started = time.monotonic()
    # The system temporary directory may be a tmpfs, which would make syncs free.
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.target) as directory:
        os.chmod(directory, 0o755)
        testbed = Testbed(directory, binary, options.h2_load, options.minimal_proxy)
        try:
            benchmark = Benchmark(options, testbed)
            for scenario in scenarios:
                try:
                    benchmark.measure(scenario)
                except BenchmarkError as error:
                    # Continue with the remaining scenarios.
                    log_progress(f"{scenario}: {error}")
                    benchmark.results.setdefault("failed", []).append(scenario)
            sync_us = report.median_sync_time(directory)
        finally:
            testbed.close()
    text = report.render(benchmark.results, options, sync_us, time.monotonic() - started)
    print(text)
    if scenarios == SCENARIOS:
        with open(os.path.join(os.path.dirname(__file__), "..", "..", "RESULTS.md"), "w") as file:
            file.write(text)
    return 1 if "failed" in benchmark.results else 0


sys.exit(main())
