"""Uses WordPress with Python's XML-RPC client, and prints what it saw as JSON. Usage: application.py URL"""

import json
import sys
from functools import partial
from xmlrpc.client import Fault, ProtocolError, ServerProxy

from scenarios import new_key, outage

BLOG_ID = 1
ALICE, BOB = ("alice", "alice-secret"), ("bob", "bob-secret")


def call(method, login, key, *params):
    server = ServerProxy(f"{sys.argv[1]}/xmlrpc.php", headers=[("Idempotency-Key", key)])
    try:
        return getattr(server, method)(BLOG_ID, *login, *params)
    except Fault as fault:
        return f"fault {fault.faultCode}: {fault.faultString}"
    except ProtocolError as error:
        return f"status {error.errcode}"
    except ConnectionRefusedError:
        return "unreachable"


def post(login, title, key, **fields):
    return call("wp.newPost", login, key, {"post_title": title, **fields})


def read():
    posts = call("wp.getPosts", ALICE, read_key, {"s": "success"}, ["post_title"])
    return [post["post_title"] for post in posts] if isinstance(posts, list) else posts


read_key, seen = new_key(), {}

before = read()
seen["success"] = post(ALICE, "success", new_key())
seen["read"] = [before, read()]
seen["key in capitals"] = call("metaWeblog.newPost", ALICE, new_key().upper(), {"title": "capitals"})

key = new_key()
seen["decline"] = [
    post(ALICE, "decline", key, post_type="page"),
    post(ALICE, "decline", key, post_author=1),
    call("metaWeblog.newPost", ALICE, key, {"title": "decline", "post_type": "page"}),
    post(ALICE, "decline", key),
]

key = new_key()
seen["expired credential"] = [post(("alice", password), "renewed", key) for password in ["old", "", "alice-secret"]]

key = new_key()
seen["guest"] = [post(login, "guest", key) for login in [("", ""), ALICE]]

for server in ["API", "store"]:
    seen[f"{server} outage"] = outage(server, partial(post, ALICE, server), read)

key = new_key()
logins = [ALICE, ALICE, ("alice", "wrong"), ("alice", ""), ("", ""), ("bob", "alice-secret"), BOB]
seen["duplicate"] = [post(login, "duplicate", key) for login in logins]

print(json.dumps(seen))
