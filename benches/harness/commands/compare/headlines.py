"""Reads the figures for the README and its chart from the text of RESULTS.md, so that all three agree."""

import re
from dataclasses import dataclass

from .scenarios import DURABLE_REDIS, LATENCY_TITLE, PAYMENT_TITLE


@dataclass(frozen=True)
class Value:
    number: float
    text: str


@dataclass(frozen=True)
class Figure:
    # None for a replay, which nginx does not have.
    nginx: Value | None
    oncegate: Value

    def by_proxy(self) -> dict[str, Value]:
        return ({"nginx": self.nginx} if self.nginx else {}) | {"oncegate": self.oncegate}


class Headlines:
    def __init__(self, report: str) -> None:
        self.added_micros = read_column(report, LATENCY_TITLE, "added µs")
        # The measured rate can be limited by the upstream or the client, which share the machine.
        self.cpu_micros = read_column(report, PAYMENT_TITLE, "CPU µs")

        [self.build] = re.findall(r"(?m)^Build: (.*)\.$", report)
        prose = " ".join(report.split())
        [(self.date, self.machine)] = re.findall(r"Measured on (\S+): (\d+ cores \(.*?\)), \d+ GiB", prose)
        [sync_micros] = re.findall(r"fdatasync (\d+) µs", prose)
        self.sync_time = latency(int(sync_micros)).text

    def latency(self, variant: str = "") -> Figure:
        """`variant` is the end of the rows' labels, such as `HTTPS`."""
        nginx = self.added_micros["nginx" + variant]
        oncegate = self.added_micros[f"oncegate, first execution, {DURABLE_REDIS}{variant}"]
        return Figure(latency(nginx), latency(oncegate))

    def payments(self, variant: str = "") -> Figure:
        oncegate = self.cpu_micros["oncegate, first execution, Redis" + variant]
        return Figure(rate_per_core(self.cpu_micros["nginx" + variant]), rate_per_core(oncegate))

    def replays(self) -> Figure:
        return Figure(None, rate_per_core(self.cpu_micros["oncegate, replay, Redis"]))


def read_column(report: str, title: str, column: str) -> dict[str, int]:
    """Returns a column of the table in the section `title`, by the labels of its rows."""
    table = report.split(f"## {title}\n\n")[1].split("\n\n", maxsplit=1)[0]
    header, _, *rows = ([cell.strip() for cell in line.split("|")[1:]] for line in table.splitlines())
    return {row[0]: int(row[header.index(column)].replace(",", "")) for row in rows}


def latency(micros: int) -> Value:
    return Value(micros, f"{micros / 1000:.2f} ms")


def rate_per_core(cpu_micros: int) -> Value:
    rate = 1e6 / cpu_micros
    two_digits = float(f"{rate:.2g}")
    return Value(rate, f"{two_digits:,.0f}")
