"""zeep clients for `soap_bank.py`. Usage: soap_clients.py URL OPERATIONS INTERVAL_SECONDS PATIENCE_SECONDS

Alice makes transfers that differ only in their key, whose last group is the operation's number. Meanwhile Bob makes one
every second, and a stranger tries Bob's name with a wrong password. Prints `[ROW, ATTEMPTS]` for each of Alice's.
Each of hers is then repeated with a wrong password, and with a digest of the right one. Every attempt has a new
WS-Addressing `MessageID`.
"""

import json
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import requests
import zeep
from zeep.wsa import WsAddressingPlugin
from zeep.wsse.username import UsernameToken
from zeep.wsse.utils import WSU

url, operations, interval, patience = sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4])


class TokenWithTime(UsernameToken):
    """Adds the time of each attempt to a password in text, as WSS4J can."""

    def _create_password_text(self):
        return [*super()._create_password_text(), WSU.Created(str(time.time_ns()))]


def connect(user, password, use_digest=False):
    token = TokenWithTime(user, password, use_digest=use_digest)
    client = zeep.Client(f"{url}?wsdl", wsse=token, plugins=[WsAddressingPlugin()])
    return client.create_service("{urn:bank}Application", url)


def attempt(service, key):
    """Returns the row, or None if a retry can help. Any other failure, such as an unreadable 200, is raised."""
    try:
        return int(service.Transfer(key, "carol", 1050))
    except zeep.exceptions.TransportError as error:
        if error.status_code != 409 and error.status_code < 500:
            raise
    except zeep.exceptions.Fault as fault:
        if not fault.code.endswith(":Server"):
            raise
    except (requests.ConnectionError, requests.exceptions.ChunkedEncodingError):
        pass
    return None


def key_of(number):
    return f"00000000-0000-4000-8000-{number:012}"


def is_refused(service, key):
    try:
        service.Transfer(key, "carol", 1050)
    except zeep.exceptions.TransportError as error:
        return error.status_code == 409 and b"caller-changed" in error.content
    return False


def transfer(number):
    time.sleep(number * interval)
    deadline, attempts = time.monotonic() + patience, 1
    while (row := attempt(alice, key_of(number))) is None:
        assert time.monotonic() < deadline, f"operation {number} did not finish"
        attempts += 1
        time.sleep(2)
    return row, attempts


def other_traffic():
    refusals = 0
    while not finished.wait(1):
        attempt(bob, str(uuid.uuid4()))
        try:
            assert attempt(stranger, str(uuid.uuid4())) is None
        except zeep.exceptions.Fault as fault:
            assert fault.code == "wsse:FailedAuthentication", fault.code
            refusals += 1
    assert refusals


alice, bob, stranger = connect("alice", "alice"), connect("bob", "bob"), connect("bob", "wrong")

finished = threading.Event()
with ThreadPoolExecutor(operations + 1) as pool:
    others = pool.submit(other_traffic)
    try:
        print(json.dumps(list(pool.map(transfer, range(operations)))))
    finally:
        finished.set()
    others.result()

for service in [connect("alice", "wrong"), connect("alice", "alice", use_digest=True)]:
    assert all(is_refused(service, key_of(number)) for number in range(operations))
