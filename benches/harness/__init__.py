"""The benchmarks of benches/run. `commands` has its subcommands, which share the other modules."""

from pathlib import Path

BENCHES = Path(__file__).resolve().parents[1]


class BenchmarkError(Exception):
    """A missed target, or a failure that prevents or invalidates a measurement."""
