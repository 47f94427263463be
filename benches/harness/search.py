"""Measures a search for one order in a full store, and its effect on payments. Run it with benches/scaling."""

import concurrent.futures
import json
import threading
import time
import urllib.parse
import urllib.request
from dataclasses import dataclass

from .load import LoadRunner, post
from .postgres import CONNECTIONS, run
from .processes import BenchmarkError

# The target: the p99 of payments during a search, relative to that without one.
MAX_RATIO = 2
ORDER = "the-wanted-order"
SETTINGS = {"timeout": "5s", "lease": "20s", "defaults": 'reference = ["json:/reference", "key"]'}


@dataclass
class Result:
    records: int
    idle_seconds: float
    # The records per second that the search read during the payments.
    busy_rate: float
    # A measurement of the payments for each round.
    without_search: list
    with_search: list


class Search(LoadRunner):
    """One instance on a store that has `records` completed records, of which one is the wanted order."""

    def __init__(self, testbed, store, records):
        super().__init__(testbed)
        self.records = records

        first = testbed.oncegate(store.url, **SETTINGS)
        self.pay(first, "8e03978e-40d5-43e8-bc93-6894a57f9324")
        testbed.stop(first.process)
        store.copy_record(records - 2)

        self.server = testbed.oncegate(store.url, **SETTINGS)
        self.server.name = store.name
        self.pay(self.server, ORDER)
        self.token = run([testbed.binary, "token", "--config", self.server.config]).strip()
        self.cursor = ""

    def pay(self, server, key):
        if post(server.port, "/200", key) != 200:
            raise BenchmarkError(f"{server.name}: the payment {key} failed")

    def measure(self, rounds, seconds):
        idle_seconds = self.search_whole_store()

        # The two kinds of run alternate, so that the store's background work affects both alike.
        without_search, with_search, scanned, elapsed = [], [], 0, 0
        for _ in range(rounds):
            without_search.append(self.send_payments(seconds))

            started, stop = time.monotonic(), threading.Event()
            with concurrent.futures.ThreadPoolExecutor(1) as pool:
                search = pool.submit(self.search_until, stop)
                try:
                    with_search.append(self.send_payments(seconds))
                finally:
                    stop.set()
                scanned += search.result()
            elapsed += time.monotonic() - started

        return Result(self.records, idle_seconds, scanned / elapsed, without_search, with_search)

    def send_payments(self, seconds):
        return self.run(self.server, "first", "/200", CONNECTIONS, seconds)

    def search_whole_store(self):
        """Returns the duration in seconds."""
        started, pages = time.monotonic(), [self.next_page()]
        while self.cursor:
            pages.append(self.next_page())
        seconds = time.monotonic() - started

        found = {record["id"]: record["upstream_status"] for page in pages for record in page["records"]}
        scanned = sum(page["scanned"] for page in pages)
        if list(found.values()) != [200] or scanned < self.records:
            raise BenchmarkError(f"{self.server.name}: the search read {scanned} records, and found {found}")
        return seconds

    def search_until(self, stop):
        """Continues the search, which starts again at its end. Returns the number of records read."""
        scanned = 0
        while not stop.is_set():
            scanned += self.next_page()["scanned"]
        return scanned

    def next_page(self):
        """Sends the request that the console sends."""
        query = {"search": ORDER, "upstream_status": "true", "limit": 500, "cursor": self.cursor}
        url = f"http://127.0.0.1:{self.server.admin}/records?{urllib.parse.urlencode(query)}"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {self.token}"})
        with urllib.request.urlopen(request) as response:
            page = json.load(response)

        self.cursor = page["cursor"] or ""
        return page
