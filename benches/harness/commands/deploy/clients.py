"""The clients, which pay at a constant rate and differ in how long they retry."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor

from harness.client import Request

# All times are in seconds. New payments arrive from MARGIN before an event until MARGIN after it.
MARGIN = 5
TIMEOUT = 10
BACKOFF = (0.5, 1, 2)
MAX_BACKOFF = 4


def send_payments(deployment, event):
    """Sends payments while `event` happens, and returns whether each has succeeded."""
    seconds = event.seconds + 2 * MARGIN
    count = seconds * event.payments_per_second
    started = time.monotonic()

    def cause_event():
        time.sleep(MARGIN)
        event.cause(deployment, event.seconds)

    with ThreadPoolExecutor(count + 1) as pool:
        causing = pool.submit(cause_event)
        payments = []
        for number in range(count):
            sleep_until(started + number / event.payments_per_second)
            port = deployment.ports[number % len(deployment.ports)]
            pauses = retry_pauses(number, end=started + seconds) if event.has_retries else []
            payments.append(pool.submit(pay, port, number, pauses))

        causing.result()
        return [payment.result() for payment in payments]


def retry_pauses(number, end):
    """Yields the pause before each retry. A fifth never retry, and a fifth retry until `end`."""
    if number % 5 != 0:
        yield from BACKOFF
    while number % 5 == 4 and time.monotonic() < end:
        yield MAX_BACKOFF


def pay(port, number, pauses):
    # Each payment has its own customer, so its first attempt needs a lookup.
    headers = {"Authorization": f"Bearer customer-{number}", "Idempotency-Key": f"payment-{number}"}
    request = Request("POST", f"/payments/{number}", headers)

    for pause in itertools.chain([0], pauses):
        time.sleep(pause)
        if request.succeeds(port, TIMEOUT):
            return True
    return False


def sleep_until(moment):
    time.sleep(max(0, moment - time.monotonic()))
