"""The events, and the targets for each."""

import functools
from collections.abc import Callable
from dataclasses import dataclass, field

from .deployment import GUNICORN, UVICORN, Api, Deployment

DRAIN_SECONDS = 2


@dataclass
class Event:
    title: str
    seconds: int
    # This is called with `seconds`, and returns when the event is over.
    cause: Callable[[Deployment, int], None]
    # None stands for 110% of the failures without oncegate.
    max_failed: int | None = 0
    max_left: int = 0
    api: Api = field(default_factory=Api)
    payments_per_second: int = 20
    has_retries: bool = True
    # Otherwise oncegate uses its default, the embedded store.
    has_redis: bool = False
    # Whether payments must fail without oncegate.
    is_outage: bool = True


def fault(name):
    return functools.partial(Deployment.fault, name=name)


def restart(title, **options):
    return Event(title, seconds=6, cause=Deployment.restart, max_failed=15, max_left=15, **options)


def deploy_by_the_guide(title, **options):
    def cause(deployment, seconds):
        deployment.restart(seconds - DRAIN_SECONDS, drain=DRAIN_SECONDS)

    return Event(title, seconds=6, cause=cause, **options)


def long_outage(title, cause, seconds):
    return Event(title, seconds, cause, max_failed=None, max_left=15)


def broken_check(title, cause, **options):
    return Event(title, seconds=30, cause=cause, is_outage=False, **options)


def slow_redis(title, cause, seconds):
    return Event(f"{title}; nobody retries", seconds, cause, has_retries=False, has_redis=True, is_outage=False)


EVENTS = {
    "restart": restart("The API restarts in 6 s"),
    "drain": deploy_by_the_guide("Its health check fails 2 s before a restart of 4 s"),
    "maintenance": long_outage("A maintenance page answers 503 for 60 s", fault("maintenance"), seconds=60),
    "database": long_outage("Its database is down for 20 s", fault("database-down"), seconds=20),
    "uvicorn": restart("uvicorn with a concurrency limit of 20 restarts in 6 s", api=Api(UVICORN)),
    "drain-slow": deploy_by_the_guide(
        "The second row, with payments of 500 ms and 30 threads",
        api=Api(GUNICORN + "--threads 30", payment_seconds=0.5),
    ),
    "drain-busy": deploy_by_the_guide(
        "The second row, with 100 payments a second of 200 ms, and 60 threads",
        api=Api(GUNICORN + "--threads 60", payment_seconds=0.2),
        payments_per_second=100,
    ),
    "check-flaps": broken_check("The check of a working API fails two times in five, for 30 s", fault("check-flaps")),
    "check-is-slow": broken_check(
        "The check takes 15 s, with five workers",
        fault("check-is-slow"),
        api=Api(GUNICORN + "--workers 5"),
    ),
    "check-fails": broken_check(
        "The check fails on four working addresses with one worker each, at 40 payments a second",
        fault("check-fails"),
        max_failed=15,
        api=Api(GUNICORN + "--workers 1", addresses=4),
        payments_per_second=40,
    ),
    "redis-is-slow": slow_redis("Each sync of Redis takes 300 ms, for 8 s", fault("slow-sync"), seconds=8),
    "redis-stalls": slow_redis("Redis stalls for 3 s", Deployment.stall_redis, seconds=3),
}
