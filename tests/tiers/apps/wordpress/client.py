"""Creates a post with Python's XML-RPC client. Usage: client.py URL METHOD USER PASSWORD KEY POST_AS_JSON

Prints the post's ID, the fault's code, or the status and `Idempotency-Status` of an HTTP error.
"""

import json
import sys
from xmlrpc.client import Fault, ProtocolError, ServerProxy

BLOG_ID = 1

url, method, user, password, key, post = sys.argv[1:]
server = ServerProxy(url, headers=[("Idempotency-Key", key)])

try:
    print("post", getattr(server, method)(BLOG_ID, user, password, json.loads(post)))
except Fault as fault:
    print("fault", fault.faultCode)
except ProtocolError as error:
    print("status", error.errcode, error.headers["Idempotency-Status"])
