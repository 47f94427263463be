"""The side effect that the tests count. Files in STATE_DIR make it slow or fatal."""

import os
import signal
import time

from django.conf import settings


def pay():
    """Appends one byte to the ledger and returns the payment's ID, which counts from `pay_1`."""
    # Read first, so that a payment that is still running is not affected by the next scenario.
    crash = (settings.STATE_DIR / "crash").exists()
    with open(settings.STATE_DIR / "ledger", "ab", buffering=0) as ledger:
        ledger.write(b".")
        number = ledger.tell()
    while (settings.STATE_DIR / "hold").exists():
        time.sleep(0.01)
    if crash:
        os.kill(os.getpid(), signal.SIGKILL)
    return f"pay_{number}"
