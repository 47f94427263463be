"""Formats the tables of RESULTS.md. `results` has a list of measurements for each row's label."""

from harness.report import MIB, cpu_ratio, median, table

NO_PROXY = "no proxy"
# This is in the labels of the proxies that ask the upstream who the caller is.
LOOKUP = ", with a lookup"
# This ends the labels of the proxies that reuse their upstream connections.
REUSE = ", with reuse"
# This ends the labels of the proxies that reach the upstream over TLS.
HTTPS = ", with HTTPS"


def cost_cells(runs):
    return {
        "CPU µs": median(runs, "cpu"),
        "store CPU µs": median(runs, "store_cpu"),
        "requests/s": median(runs, "rate"),
        "p99 µs": median(runs, "p99"),
    }


def cost_table(results):
    rows = [
        {
            "": label,
            "CPU relative to nginx": cpu_ratio(runs, nginx_for(label, results)),
            **cost_cells(runs),
            "memory MiB": median(runs, "memory") / MIB,
        }
        for label, runs in results.items()
    ]
    return table(rows)


def latency_table(results):
    rows = [
        {
            "": label,
            "added µs": median(runs, "p50") - median(results[NO_PROXY], "p50"),
            "p50 µs": median(runs, "p50"),
            "p99 µs": median(runs, "p99"),
        }
        for label, runs in results.items()
    ]
    return table(rows)


def builds_table(results, other_results):
    rows = [
        {
            "": label,
            "that build relative to nginx": cpu_ratio(runs, nginx_for(label, results)),
            "this build relative to that": cpu_ratio(results[label], runs),
        }
        for label, runs in other_results.items()
    ]
    return table(rows)


def nginx_for(label, results):
    """Returns the runs of nginx for the same work: with a lookup, reuse or HTTPS, if the row has them."""
    variant = "".join(part for part in (LOOKUP, REUSE, HTTPS) if part in label)
    return results["nginx" + variant]
