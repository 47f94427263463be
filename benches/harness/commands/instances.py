"""Times `report` on a store with the statuses of many instances.

One instance runs, and the other statuses are copies of its own. Fails if a status exceeds its limit, if the report
does not say what a status leaves out, or if the median with the fewest routes is a second or more.
"""

import argparse
import json
import statistics
from dataclasses import dataclass
from pathlib import Path

from harness import BenchmarkError
from harness.cli import add_number, add_numbers, log
from harness.oncegate import Oncegate
from harness.report import spread, table
from harness.stores import Postgres, Redis
from harness.testbed import PLAIN, Testbed

MAX_SECONDS = 1
MAX_STATUS_BYTES = 4096
ROUNDS = 9

# The ID is a fixed number of digits, so a copy has the size of its original.
COPY_IN_REDIS = """
local status = redis.call('GET', 'oncegate:{status}:' .. ARGV[1])
for number = 1, tonumber(ARGV[2]) do
    local id = string.format('%032x', number)
    redis.call('SET', 'oncegate:{status}:' .. id, (status:gsub(ARGV[1], id)), 'PX', 40000)
    redis.call('ZADD', 'oncegate:{status}:all', 0, id)
end
return #status
"""

COPY_IN_POSTGRES = """
INSERT INTO oncegate.records (namespace, id, state, written_at, expires_at, record)
SELECT namespace, decode(copy, 'hex'), state, now(), now() + '40s',
    convert_to(replace(convert_from(record, 'UTF8'), '{id}', copy), 'UTF8')
FROM oncegate.records, (SELECT lpad(to_hex(n), 32, '0') AS copy FROM generate_series(1, {copies}) n) AS copies
WHERE id = decode('{id}', 'hex')
ON CONFLICT (namespace, id) DO UPDATE SET written_at = excluded.written_at, expires_at = excluded.expires_at;
SELECT length(record) FROM oncegate.records WHERE id = decode('{id}', 'hex')
"""


@dataclass
class Result:
    store: str
    routes: int
    status_bytes: int
    omitted_routes: int
    seconds_alone: list[float]
    seconds: list[float]

    def row(self, statuses: int) -> dict[str, object]:
        return {
            "Store": self.store,
            "Routes": self.routes,
            "Bytes per status": self.status_bytes,
            "Routes left out": self.omitted_routes,
            "Seconds, 1 status": spread(self.seconds_alone, decimals=2),
            f"Seconds, {statuses:,} statuses": spread(self.seconds, decimals=2),
        }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_number(parser, "--statuses", 200, "the number of statuses")
    add_numbers(parser, "--routes", [200, 10_000], "the numbers of routes")


def main(options: argparse.Namespace) -> None:
    results = [
        measure(options.binary, kind, routes, options.statuses)
        for routes in options.routes
        for kind in (Redis, Postgres)
    ]

    print(f"Build: {options.build}.\n")
    print(table([result.row(options.statuses) for result in results]))

    if any(result.status_bytes > MAX_STATUS_BYTES for result in results):
        raise BenchmarkError(f"missed the target: at most {MAX_STATUS_BYTES} bytes")

    fewest = [result for result in results if result.routes == min(options.routes)]
    if any(statistics.median(result.seconds) >= MAX_SECONDS for result in fewest):
        raise BenchmarkError(f"missed the target: less than {MAX_SECONDS} s")


def measure(binary: Path, kind: type[Redis | Postgres], route_count: int, statuses: int) -> Result:
    log(f"measuring {route_count:,} routes on {kind.name}")
    # This risky setting gives each route a note.
    routes = [{"name": f"route-{n}", "path": f"/v1/things-{n}", "unknown": "retry"} for n in range(route_count)]

    with Testbed(binary) as testbed:
        store = kind(testbed)
        instance: Oncegate = testbed.oncegate(store, PLAIN | {"route": routes}).instance
        own_id = json.loads(instance.admin("/report"))["instances"][0]["id"]
        seconds_alone = [instance.time_command("report") for _ in range(ROUNDS)]

        seconds = []
        for _ in range(ROUNDS):
            # The copies would expire during a slow run.
            status_bytes = copy_status(store, own_id, statuses - 1)
            seconds.append(instance.time_command("report"))
        report = json.loads(instance.admin("/report"))

    if len(report["instances"]) != statuses:
        raise BenchmarkError(f"the report lists {len(report['instances'])} of {statuses} instances")

    omitted = report["instances"][-1]["omitted_routes"]
    if omitted and not any(finding["kind"] == "status-truncated" for finding in report["findings"]):
        raise BenchmarkError("the report does not say what the statuses leave out")
    return Result(kind.name, route_count, status_bytes, omitted, seconds_alone, seconds)


def copy_status(store: Redis | Postgres, instance_id: str, copies: int) -> int:
    """Repeats a status under other IDs, and returns its size in bytes."""
    if isinstance(store, Redis):
        return int(store.command("EVAL", COPY_IN_REDIS, "0", instance_id, str(copies)))
    return int(store.sql(COPY_IN_POSTGRES.format(id=instance_id, copies=copies)))
