"""zeep clients for `soap_bank.py`. Usage: soap_clients.py URL OPERATIONS INTERVAL_SECONDS PATIENCE_SECONDS

Alice makes transfers that differ only in their key, whose last group is the operation's number. Meanwhile Bob makes one
every second, and a stranger tries Bob's name with a wrong password. Prints `[ROW, ATTEMPTS]` for each of Alice's.
"""

import json
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import requests
import zeep
from zeep.wsse.username import UsernameToken

url, operations, interval, patience = sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4])


def connect(user, password):
    client = zeep.Client(f"{url}?wsdl", wsse=UsernameToken(user, password, use_digest=True))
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


def transfer(number):
    time.sleep(number * interval)
    deadline, attempts = time.monotonic() + patience, 1
    while (row := attempt(alice, f"00000000-0000-4000-8000-{number:012}")) is None:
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
            assert fault.code.endswith(":Client.AuthenticationError"), fault.code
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
