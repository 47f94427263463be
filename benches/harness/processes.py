"""Starts and stops child processes, and reads their CPU and memory use from /proc."""

import collections
import contextlib
import os
import re
import socket
import subprocess
import tempfile
import time
from pathlib import Path

from . import BenchmarkError

# In seconds.
WAIT_TIMEOUT = 60
STOP_TIMEOUT = 30

# Positions in the result of `read_stat`. The ticks are utime, stime, cutime and cstime.
PARENT = 1
CPU_TICKS = slice(11, 15)


class Workspace(contextlib.ExitStack):
    """A temporary directory and the processes in it. Both end with the `with` block."""

    def __init__(self):
        super().__init__()
        # /tmp may be a tmpfs, which would make syncs free.
        parent = os.environ.get("TMPDIR", "/var/tmp")
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="oncegate-bench-", dir=parent)))
        # nginx's workers and PostgreSQL do not run as root.
        self.directory.chmod(0o755)

    def new_path(self, name):
        """Returns an unused path that ends with `name`."""
        return self.directory / f"{os.urandom(4).hex()}-{name}"

    def write(self, name, text):
        file = self.new_path(name)
        file.write_text(text)
        return file

    def start(self, command, port=None, env=None):
        """Starts a process, and waits until it listens on `port`, if there is one."""
        process = Process(command, self.new_path("output"), env or {})
        self.callback(process.stop)

        if port:
            process.wait_until(lambda: is_listening(port), f"listen on port {port}")
        return process


class Process:
    """A child process. Its measurements include its descendants."""

    def __init__(self, command, log, env):
        self.name = Path(command[0]).name
        self.log = log
        with log.open("ab") as output:
            self.child = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=os.environ | env, cwd=log.parent
            )

    def is_running(self):
        return self.child.poll() is None

    def last_output(self):
        return self.log.read_text(errors="replace")[-2000:]

    def wait_until(self, condition, goal):
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not condition():
            if not self.is_running() or time.monotonic() > deadline:
                raise BenchmarkError(f"{self.name} failed to {goal}\n{self.last_output()}")
            time.sleep(0.05)

    def stop(self):
        """Returns the exit status, also if the process has already ended."""
        self.child.terminate()
        try:
            return self.child.wait(STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self.child.kill()
            return self.child.wait()

    def pin(self, core: int) -> None:
        """Restricts its threads to one core. Later threads inherit that."""
        for thread in Path(f"/proc/{self.child.pid}/task").iterdir():
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), {core})

    def cpu(self):
        """Returns the CPU time of all live threads, in microseconds."""
        files = (file for entry in self.proc_entries() for file in entry.glob("task/*/schedstat"))
        return sum(int(text.split()[0]) for text in map(read_proc, files) if text) / 1e3

    def main_thread_cpu(self) -> float:
        """Returns the CPU time of the main thread, in microseconds."""
        return int(read_proc(Path(f"/proc/{self.child.pid}/schedstat")).split()[0]) / 1e3

    def cpu_with_ended_children(self):
        """Returns the CPU time in microseconds, but only as precisely as the kernel's ticks."""
        ticks = sum(int(count) for entry in self.proc_entries() for count in read_stat(entry)[CPU_TICKS])
        return ticks * 1e6 / os.sysconf("SC_CLK_TCK")

    def memory(self):
        """Returns the resident memory in bytes."""
        return self.status_bytes("VmRSS")

    def peak_memory(self):
        return self.status_bytes("VmHWM")

    def status_bytes(self, field):
        statuses = "".join(read_proc(entry / "status") for entry in self.proc_entries())
        return 1024 * sum(map(int, re.findall(rf"{field}:\s+(\d+) kB", statuses)))

    def proc_entries(self):
        """Yields the directories in /proc of the process and its descendants."""
        children = collections.defaultdict(list)
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit() and (stat := read_stat(entry)):
                children[stat[PARENT]].append(entry)

        pending = [Path(f"/proc/{self.child.pid}")]
        while pending:
            entry = pending.pop()
            pending += children[entry.name]
            yield entry


def read_proc(file):
    """Returns the text of a file in /proc, which is empty if its process has ended."""
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""


def read_stat(entry):
    """Returns the fields of proc_pid_stat(5) that follow the program's name."""
    return read_proc(entry / "stat").rpartition(")")[2].split()


def run(*command):
    """Returns the output of a command. Raises a BenchmarkError if it fails."""
    # A command that runs as another user may be unable to read the current directory.
    result = subprocess.run(command, capture_output=True, text=True, cwd="/", check=False)
    if result.returncode != 0:
        raise BenchmarkError(f"{command[0]} failed: {result.stdout}{result.stderr}")
    return result.stdout.strip()


def version(*command):
    """Returns the first version number that a command prints, whatever its exit status."""
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    found = re.search(r"\d+\.\d+(\.\d+)?", result.stdout + result.stderr)
    return found[0] if found else "?"


def free_port():
    """Returns a port that a server can bind with SO_REUSEADDR.

    The port is left in TIME_WAIT, so that the kernel gives it to nobody else in the meantime.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()):
        accepted, _ = listener.accept()
        accepted.close()
        return listener.getsockname()[1]


def is_listening(port):
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1).close()
    except OSError:
        return False
    return True
