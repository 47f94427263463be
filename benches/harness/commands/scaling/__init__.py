"""Measures how oncegate scales with connections, instances and records, and the cost of a search.

Takes about half an hour.
"""

import re

from harness import BENCHES
from harness.cli import add_number, add_parts, add_rounds, run_parts

from .concurrency import connections, instances
from .records import records
from .search import search

PARTS = {"connections": connections, "instances": instances, "records": records, "search": search}
REPORT = BENCHES / "SCALING.md"


def add_arguments(parser):
    add_parts(parser, PARTS)
    add_rounds(parser, rounds=3, seconds=3)
    add_number(parser, "--records", 1_000_000, "the number of records in each store")
    parser.add_argument("--write", action="store_true", help="replace the sections in benches/SCALING.md")


def main(options):
    for text in run_parts(PARTS, options):
        print(text)
        if options.write:
            replace_section(text)


def replace_section(new):
    """Writes a section to the report, in place of the one with the same title."""
    sections = re.split(r"(?m)^(?=## )", REPORT.read_text(encoding="utf-8"))
    by_title = {text.partition("\n")[0]: text.strip() for text in [*sections, new]}
    REPORT.write_text("\n\n".join(by_title.values()) + "\n", encoding="utf-8")
