"""Appends the query of each request to the ledger."""

import os
import time


def application(environ, start_response):
    environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(environ["QUERY_STRING"] + "\n")
    start_response("201 Created", [("Content-Length", "4")])
    yield b"paid"
    # Frameworks clean up after the response, as Django closes its database connection. This delays uWSGI's close.
    time.sleep(0.005)
