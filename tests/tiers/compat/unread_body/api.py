"""An API that reads only the bodies of payments. uWSGI imports it, and `api.py PORT` serves it with http.server."""

import json
import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

payers = []


def answer(path, authorization, socket_fd, read_body):
    """Returns the status and the JSON document of the response."""
    user = authorization.removeprefix("Bearer ")
    if path == "/connection":
        return 200, os.fstat(socket_fd).st_ino
    if path == "/payers":
        return 200, payers
    if path == "/pay":
        read_body()
        payers.append(user)
        return 201, {"payer": user}

    # A database takes this long. Without the delay, oncegate would see the extra response before it reuses the
    # connection.
    time.sleep(0.1)
    return (200, {"id": user}) if path == "/me" else (404, {})


def application(environ, start_response):
    stream = environ["wsgi.input"]
    status, document = answer(environ["PATH_INFO"], environ.get("HTTP_AUTHORIZATION", ""), stream.fileno(), stream.read)

    body = json.dumps(document).encode()
    start_response(f"{status} X", [("Content-Length", str(len(body)))])
    return [body]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        length = int(self.headers.get("Content-Length", 0))
        status, document = answer(
            self.path, self.headers.get("Authorization", ""), self.rfile.fileno(), lambda: self.rfile.read(length)
        )

        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        self.do_GET()


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
