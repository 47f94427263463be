"""Measures the space that the record of a usual payment takes in each store. The build does not affect it."""

from . import payment
from .load import LoadRunner
from .postgres import CONNECTIONS, temporary_testbed
from .records import STORES

RECORDS = 50_000


def measure_record_sizes(binary):
    """Returns each store's bytes per record, with and without encryption."""
    sizes = {}
    for encryption in (True, False):
        with temporary_testbed(binary) as testbed:
            for store in STORES:
                sizes.setdefault(store.name, []).append(record_size(testbed, store(testbed), encryption))
    return sizes


def record_size(testbed, store, encryption):
    load, server = LoadRunner(testbed), testbed.tutorial(store.url, encryption=encryption)
    empty, target = store.size(), testbed.upstream_requests() + RECORDS
    while testbed.upstream_requests() < target:
        load.run(server, "first", payment.PATH, CONNECTIONS, 3)
    testbed.stop(server.process)
    return (store.size() - empty) / store.count()
