"""Uses `soap_bank.py` with zeep, and prints what it saw as JSON. Usage: soap_application.py URL"""

import json
import sys
from functools import partial

import requests
import zeep
from scenarios import new_key, outage
from zeep.wsse.username import UsernameToken

url = f"{sys.argv[1]}/soap"


def connect(user=None, password=None):
    client = zeep.Client(f"{url}?wsdl", wsse=user and UsernameToken(user, password))
    return client.create_service("{urn:bank}Application", url)


def call(operation, *arguments):
    try:
        return operation(*arguments)
    except zeep.exceptions.Fault as fault:
        return f"fault {fault.code}: {fault.message}"
    except zeep.exceptions.TransportError as error:
        return f"status {error.status_code}"
    except requests.ConnectionError:
        return "unreachable"


def transfer(service, recipient, key, amount=1050):
    return call(service.Transfer, key, recipient, amount)


def read():
    return call(alice.Total, "success")


alice, seen = connect("alice", "alice"), {}

before = read()
seen["success"] = transfer(alice, "success", new_key())
seen["read"] = [before, read()]
seen["key in capitals"] = transfer(alice, "capitals", new_key().upper())

key = new_key()
seen["decline"] = [transfer(alice, "decline", key, amount) for amount in [20_000, "ten", 1050]]

key = new_key()
passwords = ["wrong", "expired", "alice"]
seen["expired credential"] = [transfer(connect("alice", password), "renewed", key) for password in passwords]

key = new_key()
seen["guest"] = [transfer(service, "guest", key) for service in [connect(), alice]]

for server in ["API", "store"]:
    seen[f"{server} outage"] = outage(server, partial(transfer, alice, server), read)

key = new_key().upper()
seen["duplicate"] = [transfer(service, "duplicate", key) for service in [alice, alice, connect("bob", "bob")]]

print(json.dumps(seen))
