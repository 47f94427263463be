"""Describes the machine and the programs that the results depend on."""

import os
import platform
import re
import statistics
import time
from pathlib import Path

from harness.processes import Workspace, version

VERSION_COMMANDS = {
    "nginx": ("nginx", "-v"),
    "HAProxy": ("haproxy", "-v"),
    "Redis": ("redis-server", "--version"),
    "wrk": ("wrk", "-v"),
    "rustc": ("rustc", "--version"),
}


def describe_machine():
    versions = ", ".join(f"{name} {version(*command)}" for name, command in VERSION_COMMANDS.items())
    return f"{describe_hardware()}. {versions}. Load average at the start: {os.getloadavg()[0]:.1f}."


def describe_hardware() -> str:
    found = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    model = found[1] if found else platform.machine()
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30

    return (
        f"{os.cpu_count()} cores ({model}), {memory_gib:.0f} GiB, Linux {platform.release()}; "
        f"fdatasync {median_sync_time():.0f} µs"
    )


def median_sync_time():
    """Returns the median duration of fdatasync after a 4 KiB write, in microseconds."""
    samples = []
    with Workspace() as workspace, workspace.new_path("sync").open("wb", buffering=0) as file:
        for _ in range(200):
            file.write(b"x" * 4096)
            started = time.perf_counter()
            os.fdatasync(file.fileno())
            samples.append((time.perf_counter() - started) * 1e6)
    return statistics.median(samples)
