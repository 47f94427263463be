"""The scenarios that the scripts for SOAP, WordPress and Zabbix share. `scenarios.rs` runs those scripts."""

import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager

PATIENCE_SECONDS = 60
UNAVAILABLE = ("unreachable", "status 502", "status 503")


def new_key() -> str:
    return str(uuid.uuid4())


def ask(command: str) -> None:
    print(command, flush=True)
    assert sys.stdin.readline() == "done\n"


@contextmanager
def stopped(server: str) -> Iterator[None]:
    ask(f"stop {server}")
    yield
    ask(f"start {server}")


def until_available(call: Callable[[], object]) -> object:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while (seen := call()) in UNAVAILABLE and time.monotonic() < deadline:
        time.sleep(0.1)
    return seen


def outage(server: str, write: Callable[[str], object], read: Callable[[], object]) -> dict[str, object]:
    """Writes and reads while `server` is down. If the write has failed, retries it afterwards with the same key."""
    key = new_key()
    with stopped(server):
        seen = {"read": read(), "write": write(key)}

    if seen["write"] in UNAVAILABLE:
        seen["retry"] = until_available(lambda: write(key))
    return seen
