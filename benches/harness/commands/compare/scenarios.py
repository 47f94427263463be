"""Compares the CPU and the latency of oncegate with those of other proxies."""

from harness.load import CONNECTIONS, Case, Load, Server, Workload, alternate
from harness.payment import PAYMENT, WITH_JWT, WITH_LOOKUP, WITHOUT_LOOKUP
from harness.report import section
from harness.stores import Embedded, Postgres, Redis
from harness.testbed import WITH_REUSE, Testbed
from harness.upstream import LARGE_64K, SMALL

from .proxies import start_haproxy, start_nginx
from .tables import HTTPS, LOOKUP, NO_PROXY, REUSE, builds_table, cost_table, latency_table

PAYMENT_TITLE = f"A usual payment, {CONNECTIONS} connections"
LATENCY_TITLE = "A usual payment, 1 connection"
DURABLE_REDIS = "Redis, `appendfsync always`"
# This ends the labels of the binary of --against.
OTHER = " (other)"


def payment(options):
    with Testbed(options.binary, has_https=True) as testbed, Testbed(options.against, has_https=True) as other_testbed:
        others = payment_cases(other_testbed) if options.against else {}

        # Each case of the other binary directly follows the one that it is compared with.
        cases = nginx_cases(testbed)
        for label, case in payment_cases(testbed).items():
            cases[label] = case
            if others:
                cases[label + OTHER] = others[label]

        results = alternate(cases, Load(options.seconds, PAYMENT), options.rounds)

    other_results = {label: results.pop(label + OTHER) for label in others}
    text = section(PAYMENT_TITLE, cost_table(results))
    if others:
        text += "\n" + section(f"CPU compared with {options.against_build}", builds_table(results, other_results))
    return text


def latency(options):
    with Testbed(options.binary, has_https=True) as testbed:
        upstream = testbed.upstream
        direct = {NO_PROXY: Case(Server(upstream.process, upstream.port, upstream))}
        cases = direct | nginx_cases(testbed) | payment_cases(testbed) | persistence_cases(testbed)
        results = alternate(cases, Load(options.seconds, PAYMENT, connections=1), options.rounds)

    return section(LATENCY_TITLE, latency_table(results))


def small(options):
    with Testbed(options.binary) as testbed:
        proxies = plain_proxies(testbed)
        cases = {
            "nginx": Case(start_nginx(testbed)),
            "HAProxy": Case(start_haproxy(testbed)),
            "oncegate, no key": Case(proxies["Redis"], Workload.UNPROTECTED),
            **oncegate_cases(Workload.FIRST, proxies),
            **oncegate_cases(Workload.REPLAY, {"Redis": proxies["Redis"]}),
        }
        results = alternate(cases, Load(options.seconds, SMALL), options.rounds)

    return section(f"Small requests without logs or encryption, {CONNECTIONS} connections", cost_table(results))


def large(options):
    with Testbed(options.binary) as testbed:
        cases = {"nginx": Case(start_nginx(testbed))} | oncegate_cases(Workload.FIRST, plain_proxies(testbed))
        results = alternate(cases, Load(options.seconds, LARGE_64K), options.rounds)

    return section(f"64 KiB responses without logs or encryption, {CONNECTIONS} connections", cost_table(results))


def nginx_cases(testbed):
    return {
        "nginx": Case(start_nginx(testbed, has_log=True)),
        "nginx" + LOOKUP: Case(start_nginx(testbed, has_log=True, has_lookup=True)),
        "nginx" + REUSE: Case(start_nginx(testbed, has_log=True, has_reuse=True)),
        "nginx" + LOOKUP + REUSE: Case(start_nginx(testbed, has_log=True, has_lookup=True, has_reuse=True)),
        "nginx" + HTTPS: Case(start_nginx(testbed, has_log=True, has_https=True)),
    }


def payment_cases(testbed):
    stores = {store.name: testbed.oncegate(store(testbed), WITHOUT_LOOKUP) for store in (Redis, Postgres, Embedded)}
    variants = {
        "Redis" + LOOKUP: testbed.oncegate(Redis(testbed), WITH_LOOKUP),
        "Redis, `jwt:sub`": testbed.oncegate(Redis(testbed), WITH_JWT),
        "Redis" + REUSE: testbed.oncegate(Redis(testbed), WITHOUT_LOOKUP | WITH_REUSE),
        "Redis" + LOOKUP + REUSE: testbed.oncegate(Redis(testbed), WITH_LOOKUP | WITH_REUSE),
        "Redis" + HTTPS: testbed.oncegate(Redis(testbed), WITHOUT_LOOKUP, has_https=True),
    }
    return oncegate_cases(Workload.FIRST, stores | variants) | oncegate_cases(Workload.REPLAY, stores)


def persistence_cases(testbed):
    proxies = {
        DURABLE_REDIS: testbed.oncegate(Redis(testbed, is_durable=True), WITHOUT_LOOKUP),
        DURABLE_REDIS + LOOKUP: testbed.oncegate(Redis(testbed, is_durable=True), WITH_LOOKUP),
        DURABLE_REDIS + HTTPS: testbed.oncegate(Redis(testbed, is_durable=True), WITHOUT_LOOKUP, has_https=True),
    }
    return oncegate_cases(Workload.FIRST, proxies)


def plain_proxies(testbed):
    return {store.name: testbed.oncegate(store(testbed)) for store in (Redis, Embedded)}


def oncegate_cases(workload, proxies):
    return {f"oncegate, {workload}, {name}": Case(proxy, workload) for name, proxy in proxies.items()}
