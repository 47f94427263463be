"""Parses the arguments of benches/run, and runs the subcommand."""

import argparse
import os
import signal
import sys

from . import BenchmarkError
from .commands import (
    bodies,
    compare,
    console,
    credentials,
    deploy,
    doctor,
    duplicates,
    growth,
    instances,
    listing,
    lookups,
    matches,
    migrate,
    ports,
    postgres,
    routes,
    scaling,
    settings,
    sizes,
    train,
    verdicts,
)

COMMANDS = {
    "compare": compare,
    "sizes": sizes,
    "bodies": bodies,
    "credentials": credentials,
    "lookups": lookups,
    "settings": settings,
    "routes": routes,
    "doctor": doctor,
    "matches": matches,
    "console": console,
    "instances": instances,
    "scaling": scaling,
    "postgres": postgres,
    "migrate": migrate,
    "listing": listing,
    "duplicates": duplicates,
    "verdicts": verdicts,
    "growth": growth,
    "deploy": deploy,
    "ports": ports,
    "train": train,
}


def main():
    name, *arguments = sys.argv[1:]
    command = COMMANDS[name]

    parser = argparse.ArgumentParser(prog=f"benches/run {name}", description=command.__doc__, allow_abbrev=False)
    parser.add_argument(
        "--binary", type=os.path.abspath, metavar="PATH", help="use this binary instead of building one"
    )
    parser.add_argument("--build", default="custom binary", metavar="TEXT", help="describe that binary in the report")
    command.add_arguments(parser)
    options = parser.parse_args(arguments)

    # By default, SIGTERM would leave the servers running.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        command.main(options)
    except BenchmarkError as error:
        sys.exit(f"{parser.prog}: {error}")


if __name__ == "__main__":
    main()
