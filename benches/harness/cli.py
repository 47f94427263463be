"""The options and the progress messages that the subcommands share."""

import argparse
import sys

from . import BenchmarkError


def log(text):
    print(text, file=sys.stderr, flush=True)


def positive_integer(text):
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"expected a positive integer, but got {text!r}")
    return int(text)


def add_number(parser, option, default, meaning):
    suffix = f" (default: {default})" if default else ""
    parser.add_argument(option, type=positive_integer, default=default, metavar="N", help=meaning + suffix)


def add_numbers(parser: argparse.ArgumentParser, option: str, default: list[int], meaning: str) -> None:
    meaning += f" (default: {' '.join(map(str, default))})"
    parser.add_argument(option, nargs="+", type=positive_integer, default=default, metavar="N", help=meaning)


def add_rounds(parser, rounds, seconds):
    add_number(parser, "--rounds", rounds, "the number of runs of each case")
    add_number(parser, "--seconds", seconds, "the duration of each run")


def add_parts(parser, parts):
    meaning = f"run only some of: {', '.join(parts)}"
    parser.add_argument("--only", nargs="+", action="extend", choices=parts, metavar="PART", help=meaning)


def run_parts(parts, options):
    """Calls each part that `--only` selects, and yields the Markdown that it returns.

    A failure is raised only at the end, so that a long run keeps its other results.
    """
    failed = []
    for name in options.only or parts:
        log(f"measuring {name}")
        try:
            yield parts[name](options)
        except BenchmarkError as error:
            log(f"{name}: {error}")
            failed.append(name)

    if failed:
        raise BenchmarkError(f"these parts failed: {', '.join(failed)}")
