"""Creates services with Zabbix's own client. Usage: clients.py URL USERS OPERATIONS INTERVAL_SECONDS PATIENCE_SECONDS

Operation N belongs to the user N % USERS. Every second user has an API token instead of a session. Meanwhile the user
`other` creates a service every second. Prints a receipt for each operation as JSON.
"""

import json
import sys
import threading
import time
import urllib.request
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial
from http.client import HTTPException
from typing import TypedDict, TypeVar
from urllib.error import HTTPError

from zabbix_utils import APIRequestError, ProcessingError, ZabbixAPI

APPLICATION_ERROR = -32500
PASSWORD = "correct horse"
RETRY_DELAY_SECONDS = 5

url, user_count, operations = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
interval, deadline = float(sys.argv[4]), time.monotonic() + float(sys.argv[5])

T = TypeVar("T")
current_key: ContextVar[str] = ContextVar("current_key")


class Receipt(TypedDict):
    id: str
    name: str
    attempts: int


class AddKey(urllib.request.BaseHandler):
    """zabbix_utils has no option for a header, but uses urllib's global opener."""

    def http_request(self, request: urllib.request.Request) -> urllib.request.Request:
        if key := current_key.get(None):
            request.add_header("Idempotency-Key", key)
        return request


def attempt(action: Callable[[], T]) -> T | None:
    """Returns None if a retry can help. Any other failure, such as a 422 or an unreadable 200, is raised."""
    try:
        return action()
    except ProcessingError as error:
        cause = error.__context__
        if isinstance(cause, ValueError) or (isinstance(cause, HTTPError) and cause.code < 500 and cause.code != 409):
            raise
    except APIRequestError as error:
        if error.code != APPLICATION_ERROR:
            raise
    except (ConnectionError, HTTPException):
        pass
    return None


def log_in(name: str, *, with_token: bool) -> ZabbixAPI:
    api = ZabbixAPI(url, user=name, password=PASSWORD)
    if with_token:
        (token_id,) = api.token.create(name=str(uuid.uuid4()))["tokenids"]
        api.login(token=api.token.generate(token_id)[0]["token"])
    return api


def create(api: ZabbixAPI, key: str, name: str) -> str:
    current_key.set(key)
    (service_id,) = api.service.create(name=name, algorithm=1, sortorder=0)["serviceids"]
    return service_id


def key_of(number: int) -> str:
    return f"00000000-0000-4000-8000-{number:012}"


def name_of(number: int) -> str:
    """The probe must send the quotes, the backslash and the braces as text."""
    return f'Größe "{{stamp}}" \\ #{number}'


def run_operation(number: int) -> Receipt:
    time.sleep(number * interval)
    api, key, name = logins[number % user_count], key_of(number), name_of(number)

    attempts = 1
    while (service_id := attempt(partial(create, api, key, name))) is None:
        assert time.monotonic() < deadline, f"operation {number} did not finish"
        time.sleep(RETRY_DELAY_SECONDS)
        attempts += 1

    return {"id": service_id, "name": name, "attempts": attempts}


def send_other_traffic(api: ZabbixAPI) -> None:
    """After each restart, oncegate must check the probe on a new service before it trusts a miss."""
    while not finished.wait(1):
        attempt(partial(create, api, str(uuid.uuid4()), "other"))


urllib.request.install_opener(urllib.request.build_opener(AddKey))
logins = [log_in(f"user-{user}", with_token=user % 2 == 1) for user in range(user_count)]
other = log_in("other", with_token=False)

finished = threading.Event()
with ThreadPoolExecutor(operations + 1) as pool:
    other_traffic = pool.submit(send_other_traffic, other)
    try:
        receipts = list(pool.map(run_operation, range(operations)))
    finally:
        finished.set()
    other_traffic.result()

# Every receipt could have been lost too, so each user repeats all operations.
for number, receipt in enumerate(receipts):
    assert create(logins[number % user_count], key_of(number), name_of(number)) == receipt["id"], number

print(json.dumps(receipts))
