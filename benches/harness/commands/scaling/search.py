"""Measures a search for one order in a full store, and its effect on payments."""

import json
import os
import time
import urllib.parse
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from harness import BenchmarkError
from harness.load import CONNECTIONS, Load, Measurement
from harness.report import median
from harness.stores import STORES
from harness.testbed import PLAIN, Testbed
from harness.upstream import SMALL

from .tables import dated_section

# The target is the p99 of payments during a search, relative to that without one.
MAX_RATIO = 2
ORDER = "the-wanted-order"
SETTINGS = PLAIN | {"defaults.reference": ["json:/reference", "key"]}


def search(options):
    results = []
    for store in STORES:
        with Testbed(options.binary) as testbed:
            results.append(Search(testbed, store(testbed), options.records).measure(options.rounds, options.seconds))

    method = (
        f"one instance with one worker, which serves both the search and the payments, on {os.cpu_count()} cores that "
        "it shares with the store, the upstream and the load generator. The records are copies of one with two "
        "references and a 200-byte response, inserted in bulk. The search sends the console's requests, and finds one "
        f"order. It first reads the whole store while that is idle. Then {options.rounds} runs of first executions "
        f"without a search alternate with as many during one, each on {CONNECTIONS} connections for {options.seconds} "
        f"s. The target is a p99 ratio of at most {MAX_RATIO}."
    )
    text = dated_section("Search", method, options.build, [result.row() for result in results])
    if any(result.p99_ratio() > MAX_RATIO for result in results):
        raise BenchmarkError(f"missed the target: a search raised the p99 more than {MAX_RATIO} times\n\n{text}")
    return text


@dataclass
class Result:
    store: str
    records: int
    idle_seconds: float
    # The records that the search has read during payments, and the time that it had for them.
    busy_records: int = 0
    busy_seconds: float = 0
    # The payments of each round.
    without_search: list[Measurement] = field(default_factory=list)
    with_search: list[Measurement] = field(default_factory=list)

    def p99_ratio(self):
        return median(self.with_search, "p99") / median(self.without_search, "p99")

    def row(self):
        return {
            "": self.store,
            "records": self.records,
            "seconds, idle": f"{self.idle_seconds:.1f}",
            "records/s, idle": self.records / self.idle_seconds,
            "records/s, during payments": self.busy_records / self.busy_seconds,
            "payments/s, no search": median(self.without_search, "rate"),
            "payments/s, search": median(self.with_search, "rate"),
            "p99 µs, no search": median(self.without_search, "p99"),
            "p99 µs, search": median(self.with_search, "p99"),
            "p99 ratio": f"{self.p99_ratio():.2f}",
        }


class Search:
    """One instance on a store with `records` completed records, of which one is the wanted order."""

    def __init__(self, testbed, store, records):
        self.records = records
        self.cursor = ""

        first = testbed.oncegate(store, SETTINGS)
        SMALL.with_key(str(uuid.uuid4())).fetch(first.port)
        first.process.stop()
        store.copy_record(records - 2)

        self.proxy = testbed.oncegate(store, SETTINGS)
        SMALL.with_key(ORDER).fetch(self.proxy.port)

    def measure(self, rounds, seconds):
        idle_seconds = self.search_whole_store()
        result = Result(self.proxy.store.name, self.records, idle_seconds)
        load = Load(seconds)

        # The two kinds of run alternate, so that the store's background work affects both alike.
        for _ in range(rounds):
            result.without_search.append(load.measure(self.proxy))

            started = time.monotonic()
            with ThreadPoolExecutor(1) as pool:
                payments = pool.submit(load.measure, self.proxy)
                while not payments.done():
                    result.busy_records += self.next_page()["scanned"]
            result.busy_seconds += time.monotonic() - started
            result.with_search.append(payments.result())

        return result

    def search_whole_store(self):
        """Returns the duration in seconds."""
        started = time.monotonic()
        pages = [self.next_page()]
        while self.cursor:
            pages.append(self.next_page())
        seconds = time.monotonic() - started

        found = {record["id"]: record["upstream_status"] for page in pages for record in page["records"]}
        scanned = sum(page["scanned"] for page in pages)
        if list(found.values()) != [200] or scanned < self.records:
            raise BenchmarkError(f"{self.proxy.store.name}: the search read {scanned} records, and found {found}")
        return seconds

    def next_page(self):
        """Sends the request that the console sends. After the last page, the search starts again."""
        query = {"search": ORDER, "upstream_status": "true", "limit": 500, "cursor": self.cursor}
        page = json.loads(self.proxy.instance.admin(f"/records?{urllib.parse.urlencode(query)}"))
        self.cursor = page["cursor"] or ""
        return page
