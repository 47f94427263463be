"""Times the commands and the admin endpoints at two sizes, of which the larger is ten times the smaller.

Fails if the time of one grows over twice as fast as its input.
"""

import argparse
import json
import time
from collections.abc import Callable
from functools import partial

from harness import BenchmarkError
from harness.cli import add_number, add_parts, log, run_parts
from harness.client import Request
from harness.oncegate import ADMIN_TOKEN, Oncegate, format_settings
from harness.report import section, table
from harness.stores import STORES, Redis, Store
from harness.testbed import PLAIN, Testbed
from harness.upstream import SMALL

FACTOR = 10
MAX_GROWTH = 2 * FACTOR
ROUNDS = 3
# Each operation is compared with each route, as a request is, so only one of the two numbers grows.
OPENAPI_ROUTES = 100

KEY = "the-timed-key"
SETTINGS = PLAIN | {"defaults.reference": ["key"]}
CALLER = ("--header", f"Authorization: {SMALL.headers['Authorization']}")
ENDPOINTS = ("/readyz", "/metrics", "/overview", "/records")

# Seconds, by the name of a command or an endpoint.
Times = dict[str, float]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_number(parser, "--records", 10_000, "the smaller number of records")
    add_number(parser, "--routes", 1_000, "the smaller number of routes")
    add_number(parser, "--operations", 1_000, "the smaller number of operations in an OpenAPI document")
    add_parts(parser, PARTS)


def main(options: argparse.Namespace) -> None:
    print(f"Build: {options.build}. Each time is the shortest of {ROUNDS} runs, in milliseconds.\n")
    for text in run_parts(PARTS, options):
        print(text)


def compare(options: argparse.Namespace, title: str, size: int, measure: Callable[[Testbed, int], Times]) -> str:
    results = []
    for count in (size, FACTOR * size):
        log(f"{title}: {count:,}")
        with Testbed(options.binary) as testbed:
            results.append(measure(testbed, count))

    small, large = results
    rows = [
        {
            "Job": name,
            f"{size:,}": f"{small[name] * 1e3:,.1f}",
            f"{FACTOR * size:,}": f"{large[name] * 1e3:,.1f}",
            "Growth": f"{large[name] / small[name]:.1f}",
        }
        for name in small
    ]
    text: str = section(title, table(rows))
    if any(large[name] > MAX_GROWTH * small[name] for name in small):
        raise BenchmarkError(f"missed the target: a growth of at most {MAX_GROWTH}\n{text}")
    return text


def seconds(job: Callable[[], object], rounds: int = ROUNDS) -> float:
    times = []
    for _ in range(rounds):
        started = time.monotonic()
        job()
        times.append(time.monotonic() - started)
    return min(times)


def time_commands(instance: Oncegate, commands: dict[str, tuple[str, ...]]) -> Times:
    """Takes the further arguments of each command. A word in capitals stands for one of them."""
    times = {}
    for name, arguments in commands.items():
        words = [word for word in name.split() if not word.isupper()]
        times[f"`{name}`"] = seconds(partial(instance.command, *words, *arguments))
    return times


def time_instance(testbed: Testbed, store: Store | None, settings: dict[str, object]) -> tuple[Oncegate, Times]:
    """Starts an instance, and times that and its endpoints."""
    started = time.monotonic()
    instance = testbed.oncegate(store, settings).instance
    times = {"`run`, until it is ready": time.monotonic() - started}
    return instance, times | {f"`GET {path}`": seconds(partial(instance.admin, path)) for path in ENDPOINTS}


def with_records(kind: Callable[[Testbed], Store], testbed: Testbed, count: int) -> Times:
    store = kind(testbed)
    first = testbed.oncegate(store, SETTINGS)
    SMALL.with_key(KEY).fetch(first.port)
    first.process.stop()
    store.copy_record(count - 1)

    instance, times = time_instance(testbed, store, SETTINGS)
    record_id = json.loads(instance.admin("/records?limit=1"))["records"][0]["id"]
    times |= time_commands(
        instance,
        {
            "keys show ID": (record_id,),
            "keys list --state unknown": (),
            "keys list --search absent": (),
            "keys list --status 5xx": (),
            "report --format json": (),
        },
    )

    reindex = Request("POST", "/records/reindex", {"Authorization": f"Bearer {ADMIN_TOKEN}"})
    times["`POST /records/reindex`"] = seconds(partial(reindex.fetch, instance.admin_port))
    instance.process.stop()

    # A store can be moved only once.
    instance.file.write_text(format_settings(instance.settings | {"store.url": Redis(testbed).url}))
    for command in ("migrate --dry-run", "migrate"):
        migrate = partial(instance.command, *command.split(), "--from", store.url)
        times[f"`{command}`, to Redis"] = seconds(migrate, rounds=1)
    return times


def route_settings(count: int) -> dict[str, object]:
    routes = [{"name": f"r{number}", "path": f"/v1/things{number}/{{id}}"} for number in range(count)]
    return {**SETTINGS, "route": routes}


def with_routes(testbed: Testbed, count: int) -> Times:
    instance, times = time_instance(testbed, None, route_settings(count))
    path = f"/v1/things{count - 1}/7"
    return times | time_commands(
        instance,
        {
            "check": (),
            "reload": (),
            "explain POST PATH": ("POST", path, *CALLER, "--header", f"Idempotency-Key: {KEY}"),
            "keys list": (),
            "keys list --route absent": (),
            "healthcheck": (),
            "token": (),
        },
    )


def with_operations(testbed: Testbed, count: int) -> Times:
    # The routes do not require a key, so each operation gets a warning.
    key = {"name": "Idempotency-Key", "in": "header", "required": True}
    operation = {"post": {"parameters": [key], "responses": {"201": {"description": "Created"}}}}
    paths = {f"/v1/things{number}/{{id}}": operation for number in range(count)}
    start = {"openapi": "3.1.0", "info": {"title": "API", "version": "1"}}

    # JSON's values are YAML too.
    lines = [f"{key}: {json.dumps(value)}" for key, value in start.items()]
    lines += ["paths:", *(f"  {path}: {json.dumps(item)}" for path, item in paths.items())]
    documents = {
        "JSON": testbed.write("api.json", json.dumps(start | {"paths": paths})),
        "YAML": testbed.write("api.yaml", "\n".join(lines)),
    }

    instance = testbed.oncegate(None, route_settings(OPENAPI_ROUTES)).instance
    return {
        f"`openapi`, {syntax}": seconds(partial(instance.command, "openapi", document))
        for syntax, document in documents.items()
    }


def records(options: argparse.Namespace) -> str:
    tables = (
        compare(options, f"Records, {kind.name}", options.records, partial(with_records, kind)) for kind in STORES
    )
    return "\n".join(tables)


PARTS = {
    "records": records,
    "routes": lambda options: compare(options, "Routes", options.routes, with_routes),
    "operations": lambda options: compare(options, "Operations", options.operations, with_operations),
}
