"""Formats the sections of SCALING.md."""

import datetime
import textwrap

from harness.machine import describe_hardware
from harness.report import median, section, table


def load_cells(runs):
    return {
        "requests/s": median(runs, "rate"),
        "CPU µs per request": f"{median(runs, 'cpu'):.1f}",
        "p50 µs": median(runs, "p50"),
        "p99 µs": median(runs, "p99"),
    }


def dated_section(title, method, build, rows):
    paragraphs = [f"Setup: {method}", f"Measured on {datetime.date.today()}: {describe_hardware()}. Build: {build}."]
    return section(title, *(textwrap.fill(paragraph, 120) for paragraph in paragraphs), table(rows))
