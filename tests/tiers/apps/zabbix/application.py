"""Uses Zabbix with its own client, and prints what it saw as JSON. Usage: application.py URL"""

import json
import sys
import urllib.request
from functools import partial
from urllib.error import HTTPError

from scenarios import new_key, outage
from zabbix_utils import APIRequestError, ProcessingError, ZabbixAPI

url = sys.argv[1]


def log_in(user):
    return ZabbixAPI(url, user=user, password="correct horse")


def with_token(api, **settings):
    (token_id,) = api.token.create(name=new_key(), **settings)["tokenids"]
    return ZabbixAPI(url, token=api.token.generate(token_id)[0]["token"])


def call(api, method, params, key, need_auth=True):
    # zabbix_utils has no option for a header, but uses urllib's global opener.
    opener.addheaders = [("Idempotency-Key", key)]
    try:
        return api.send_api_request(method, params, need_auth)["result"]
    except APIRequestError as error:
        return f"error {error.code}: {error.data}"
    except ProcessingError as error:
        cause = error.__context__
        assert isinstance(cause, OSError), cause
        return f"status {cause.code}" if isinstance(cause, HTTPError) else "unreachable"


def create(api, name, key, need_auth=True, **fields):
    return call(api, "service.create", {"name": name, "algorithm": 1, "sortorder": 0, **fields}, key, need_auth)


def read():
    services = call(alice, "service.get", {"output": ["name"], "filter": {"name": "session"}}, read_key)
    return [service["name"] for service in services] if isinstance(services, list) else services


opener = urllib.request.build_opener()
urllib.request.install_opener(opener)
alice, read_key, seen = log_in("user-0"), new_key(), {}

before = read()
seen["success"] = [create(alice, "session", new_key()), create(with_token(alice), "token", new_key().upper())]
seen["read"] = [before, read()]

key = new_key()
seen["decline"] = [
    create(alice, "decline", key, sortorder=-1),
    create(alice, "decline", key, parents=[{"serviceid": 999}]),
    create(log_in("viewer"), "decline", key),
    create(alice, "decline", key),
]

key, logged_out = new_key(), log_in("user-0")
logged_out.user.logout()
seen["expired credential"] = [
    create(logged_out, "renewed", key),
    create(with_token(alice, expires_at=1), "renewed", key),
    create(log_in("user-0"), "renewed", key),
]

key = new_key()
seen["guest"] = [create(alice, "guest", key, need_auth=False), create(alice, "guest", key)]

for server in ["API", "store"]:
    seen[f"{server} outage"] = outage(server, partial(create, alice, server), read)

key = new_key()
seen["duplicate"] = [create(api, "duplicate", key) for api in [alice, alice, log_in("user-0"), log_in("user-1")]]

print(json.dumps(seen))
