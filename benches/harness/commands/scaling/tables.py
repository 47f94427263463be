"""Formats the sections of SCALING.md."""

import datetime

from harness.report import median, section, table


def load_cells(runs):
    return {
        "requests/s": median(runs, "rate"),
        "CPU µs per request": f"{median(runs, 'cpu'):.1f}",
        "p50 µs": median(runs, "p50"),
        "p99 µs": median(runs, "p99"),
    }


def dated_section(title, method, build, rows):
    return section(title, f"Measured on {datetime.date.today()}: {method} Build: {build}.", table(rows))
