"""Formats the comparison results as Markdown."""

import datetime
import os
import platform
import re
import statistics
import subprocess
import textwrap
import time

from .idle import IDLE_CONNECTIONS
from .processes import version
from .testbed import Server

WORKLOADS = {"unprotected": "unprotected", "first": "first execution", "replay": "replay", "conflict": "conflict"}

TITLES = {
    "32": "32 connections, 200-byte responses",
    "cores": "32 connections, 200-byte responses, one oncegate worker per core",
    "1": "1 connection, 200-byte responses",
    "256": "256 connections, 200-byte responses",
    "64k": "32 connections, 64 KiB responses",
    "1m": "32 connections, 1 MiB responses",
    "h2": "HTTP/2, 32 streams on one connection, 200-byte responses",
    "small": "Small first executions during large replays, 8 connections, Redis",
    "python": "Python app: middleware compared with oncegate",
    "node": "Node app: middleware compared with oncegate",
}


class DirectUpstream(Server):
    """The upstream with no proxy in front of it."""

    def __init__(self, testbed):
        super().__init__("upstream", testbed.upstream, testbed.upstream_port)


def case_label(workload, store):
    """Returns the table label for a workload and store."""
    return WORKLOADS[workload] if workload == "unprotected" else f"{WORKLOADS[workload]}, {store}"


def ping(port):
    """Returns the Redis round-trip time on one connection, in microseconds."""
    out = subprocess.run(
        ["redis-benchmark", "-p", str(port), "-c", "1", "-n", "50000", "-t", "ping_mbulk", "--csv"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    return 1e6 / float(re.findall(r'"([\d.]+)"', out)[0])


def median_sync_time(directory):
    """Returns the median fdatasync time after a 4 KiB write, in microseconds."""
    samples = []
    with open(os.path.join(directory, "sync"), "wb", buffering=0) as file:
        for _ in range(200):
            file.write(b"x" * 4096)
            started = time.perf_counter()
            os.fdatasync(file.fileno())
            samples.append((time.perf_counter() - started) * 1e6)
    return statistics.median(samples)


def median(results, field):
    return statistics.median(getattr(measurement, field) for measurement in results)


def ratios(scenario, name, base="nginx"):
    """Returns each round's CPU per request relative to `base` in the same round."""
    return [measurement.cpu / baseline.cpu for measurement, baseline in zip(scenario[name], scenario[base])]


def median_and_range(values, digits=2):
    low, middle, high = min(values), statistics.median(values), max(values)
    return f"{middle:.{digits}f} ({low:.{digits}f}–{high:.{digits}f})"


def table(scenario, title, base="nginx"):
    lines = [
        f"## {title}",
        "",
        f"| | CPU relative to {base} | CPU µs | Redis CPU µs | requests/s | p50 µs | p99 µs | memory MiB |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for name, results in scenario.items():
        lines.append(
            f"| {name} | {median_and_range(ratios(scenario, name, base))} | {median(results, 'cpu'):.1f} | "
            f"{median(results, 'redis'):.1f} | "
            f"{median(results, 'rate'):,.0f} | {median(results, 'p50'):,.0f} | {median(results, 'p99'):,.0f} | "
            f"{median(results, 'memory') / 2**20:.0f} |"
        )
    opened = [median(results, "connections") for name, results in scenario.items() if name.startswith("oncegate")]
    if opened:
        lines += ["", f"oncegate opened at most {max(opened):.1f} connections to the upstream per 100 requests."]
    return lines + [""]


def comparison(results, options):
    """Returns a table of the first binary's CPU per first execution, relative to the second's in the same round."""
    rows = []
    for scenario, title in TITLES.items():
        cases = results.get(scenario, {})
        names = [f"oncegate, {case_label('first', store)}" for store in ("redis", "embedded", "memory")]
        if all(f"{name} (other)" in cases for name in names):
            cells = [median_and_range(ratios(cases, name, f"{name} (other)")) for name in names]
            rows.append(f"| {title} | {' | '.join(cells)} |")
    heading = f"## CPU per first execution: {options.build} relative to {options.against_build}"
    return [heading, "", "| | redis | embedded | memory |", "|---|---|---|---|", *rows, ""] if rows else []


def machine(sync_us):
    model, memory = "?", 0
    with open("/proc/cpuinfo") as cpus:
        found = re.search(r"model name\s*: (.*)", cpus.read())
        model = found.group(1) if found else platform.machine()
    with open("/proc/meminfo") as file:
        memory = int(re.search(r"MemTotal:\s+(\d+)", file.read()).group(1)) / 2**20
    return (
        f"{os.cpu_count()} cores ({model}), {memory:.0f} GiB, Linux {platform.release()}; fdatasync {sync_us:.0f} µs. "
        f"nginx {version('nginx', '-v')}, HAProxy {version('haproxy', '-v')}, "
        f"Redis {version('redis-server', '--version')}, "
        f"wrk {version('wrk', '-v')}, rustc {version('rustc', '--version')}."
    )


def render(results, options, sync_us, elapsed):
    paragraphs = [
        "# Comparison results",
        "Generated by `benches/run`. The [benchmark guide](README.md#method) explains the method and the row labels. "
        f"Each value is the median of {options.rounds or '3 to 9'} rounds of {options.seconds or '1 to 3'} s, with "
        "the range in parentheses. CPU is per request.",
        f"Build: {options.build}." + (f' Rows marked "(other)": {options.against_build}.' if options.against else ""),
        f"Measured on {datetime.date.today():%Y-%m-%d}: {machine(sync_us)} "
        f"Five-minute load average: {os.getloadavg()[1]:.1f}. Duration: {elapsed / 60:.0f} min.",
    ]
    lines = [textwrap.fill(paragraph, 120) + "\n" for paragraph in paragraphs]
    if options.against:
        lines += comparison(results, options)
    for scenario, title in TITLES.items():
        if scenario in results:
            base = next(iter(results[scenario])) if scenario in ("small", "python", "node") else "nginx"
            lines += table(results[scenario], title, base)
    if "idle" in results:
        lines += [
            f"## {IDLE_CONNECTIONS:,} idle keep-alive connections",
            "",
            "| | MiB before | MiB after | KiB per connection |",
            "|---|---|---|---|",
        ]
        for name, (before, after) in results["idle"].items():
            lines.append(
                f"| {name} | {before / 2**20:.1f} | {after / 2**20:.1f} | "
                f"{(after - before) / IDLE_CONNECTIONS / 1024:.1f} |"
            )
        lines.append("")
    if "ping" in results:
        lines += [f"A round trip to Redis (PING, 1 connection) took {results['ping']:.0f} µs.", ""]
    for scenario in results.get("failed", []):
        lines += [f"Scenario `{scenario}` failed.", ""]
    return "\n".join(lines)
