"""Paths, assertions and waiting."""

import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
TIMEOUT_SECONDS = 600


def say(message):
    sys.stderr.write(f"tests/tiers/kubernetes: {message}\n")


def expect(what, actual, expected):
    if actual != expected:
        raise AssertionError(f"{what}: expected {expected!r}, got {actual!r}")


def wait_until(what, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {what}")
        time.sleep(2)


def replace_once(file, old, new):
    text = file.read_text()
    expect(f"occurrences of {old!r} in {file.name}", text.count(old), 1)
    file.write_text(text.replace(old, new))
