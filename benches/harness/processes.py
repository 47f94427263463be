"""Starts and stops child processes, and reads their CPU and memory use from /proc."""

import contextlib
import os
import re
import socket
import subprocess
import time
import urllib.request


class BenchmarkError(Exception):
    """A failure that prevents or invalidates a measurement."""


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class Process:
    """A child process. Its measurements include its descendants."""

    def __init__(self, arguments, log, port=None, env=None, cwd=None):
        self.name = os.path.basename(arguments[0])
        self.log = log
        with open(log, "ab") as out:
            self.child = subprocess.Popen(
                arguments, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=env and {**os.environ, **env}, cwd=cwd
            )
        if port:
            self.wait_until(lambda: is_listening(port), f"listen on port {port}")

    def wait_until(self, condition, description, timeout=30):
        deadline = time.monotonic() + timeout
        while not condition():
            if self.child.poll() is not None or time.monotonic() > deadline:
                with open(self.log, errors="replace") as log:
                    raise BenchmarkError(f"{self.name} failed to {description}\n{log.read()[-2000:]}")
            time.sleep(0.05)

    def pids(self):
        """Returns the PIDs of the process and its descendants."""
        parents = {}
        for entry in os.listdir("/proc"):
            if entry.isdigit():
                with contextlib.suppress(OSError):
                    with open(f"/proc/{entry}/stat") as stat:
                        parents.setdefault(int(stat.read().rsplit(")", 1)[1].split()[1]), []).append(int(entry))
        found, pending = [], [self.child.pid]
        while pending:
            pid = pending.pop()
            found.append(pid)
            pending += parents.get(pid, [])
        return found

    def cpu(self):
        """Returns the CPU time of all live threads, in nanoseconds."""
        total = 0
        for pid in self.pids():
            for thread in os.listdir(f"/proc/{pid}/task"):
                with contextlib.suppress(OSError):
                    with open(f"/proc/{pid}/task/{thread}/schedstat") as stat:
                        total += int(stat.read().split()[0])
        return total

    def memory(self, field="VmRSS"):
        """Returns resident memory in bytes. Pass "VmHWM" for the peak."""
        total = 0
        for pid in self.pids():
            with contextlib.suppress(OSError):
                with open(f"/proc/{pid}/status") as status:
                    found = re.search(field + r":\s+(\d+) kB", status.read())
                    total += int(found.group(1)) * 1024 if found else 0
        return total

    def stop(self):
        self.child.terminate()
        try:
            self.child.wait(10)
        except subprocess.TimeoutExpired:
            self.child.kill()
            self.child.wait()


def is_listening(port):
    try:
        socket.create_connection(("127.0.0.1", port), 1).close()
        return True
    except OSError:
        return False


def returns_200(url):
    try:
        with urllib.request.urlopen(url, timeout=2) as response:
            return response.status == 200
    except OSError:
        return False


def version(*arguments):
    """Runs a command and returns the first version number in its output."""
    out = subprocess.run(arguments, capture_output=True, text=True, check=False)
    found = re.search(r"\d+\.\d+(\.\d+)?", out.stdout + out.stderr)
    return found.group(0) if found else "?"
