"""The visitor and the payers that run throughout a scenario, and what each step must give them."""

import contextlib
import json
import time

from common import expect, say, wait_until

PROTECTED = {"attempts": ["201 executed", "201 replayed"], "executions": 1}


def site_stays_up(visits, payments):
    expect("failed visits", [visit for visit in visits if not visit.startswith("200 ")][:5], [])

    attempts = [attempt for payment in payments for attempt in payment["attempts"]]
    expect("failed payments", [attempt for attempt in attempts if not attempt.startswith("201 ")][:5], [])


def unprotected(visits, payments):
    site_stays_up(visits, payments)
    expect("executions of the last payment", payments[-1]["executions"], 2)


def protected(visits, payments):
    site_stays_up(visits, payments)
    expect("payments that were not executed once and replayed", [one for one in payments if one != PROTECTED][:5], [])


def recovers(visits, payments):
    expect("duplicates", [one for one in payments if one["executions"] > 1], [])

    unexecuted = [attempt for one in payments if not one["executions"] for attempt in one["attempts"]]
    expect("false successes", [attempt for attempt in unexecuted if attempt.startswith("201 ")], [])

    protected(visits[-1:], payments[-1:])


class Traffic:
    def __init__(self, namespace):
        self.namespace = namespace
        address = "{.spec.clusterIP}:{.spec.ports[?(@.name=='http')].port}"
        self.service = namespace.kubectl("get", "service/legacy-api", f"--output=jsonpath={address}")

        wait_until("the Service works", lambda: self.pay("first").startswith("201 "))
        self.driver(f"start/{self.service}")

    def driver(self, path):
        proxy = f"/api/v1/namespaces/{self.namespace.name}/pods/driver:8000/proxy"
        return json.loads(self.namespace.kubectl("get", "--raw", f"{proxy}/{path}"))

    def pay(self, order_id, address=None):
        return self.driver(f"pay/{address or self.service}/{order_id}")

    def executions(self, order_id):
        return self.driver(f"executions/{order_id}")

    @contextlib.contextmanager
    def step(self, name, check):
        """Applies `check` to all traffic from the end of the previous step to the end of this one."""
        started = time.monotonic()
        yield

        payments, visits = self.driver("payments"), self.driver("visits")
        check(visits, payments)

        counts = f"{len(visits)} visits, {len(payments)} payments"
        say(f"PASS {time.monotonic() - started:4.0f} s  {self.namespace.scenario}: {name} ({counts})")
