"""Cancels an operation, and says what to do next. See docs/guides/give-up.md."""

import collections
import http.client
import json
import time

Response = collections.namedtuple("Response", "status headers body")


def give_up(connection, method, path, headers, body, deadline, key_header="Idempotency-Key"):
    """Returns "cancelled", "compensate" or "escalate", and the last Response, if there was one.

    Pass an HTTPSConnection with a timeout, and the original request with its key. `deadline` is a Unix time, which
    should leave room for the route's `lease` and any `probe.settle`. `key_header` names the header with the key. Pass
    None if the key is in the query or the body.

    An operator who resolves an unknown outcome as executed must give `--status`, or the result is "escalate".
    """
    cancellation = {name.lower(): value for name, value in headers.items()} | {"idempotency-cancel": "true"}
    if key_header:
        # If a proxy drops Idempotency-Cancel, this suffix makes oncegate refuse the request instead of executing it.
        key = cancellation.get(key_header.lower())
        if key is None:
            raise ValueError(f"the request has no {key_header} header; set key_header")
        # Formatting bytes would give "b'…'", which is another key.
        text = key.decode("latin-1") if isinstance(key, bytes) else key
        cancellation[key_header.lower()] = f"{text};cancel"

    response, delay = None, 0.5
    while True:
        try:
            connection.request(method, path, body, cancellation)
            reply = connection.getresponse()
            response = Response(reply.status, reply.headers, reply.read())
            if action := decide(response):
                return action, response
        except (OSError, http.client.HTTPException):
            pass
        finally:
            connection.close()  # The next request reconnects.

        remaining = deadline - time.time()
        if remaining <= 0:
            return "escalate", response
        time.sleep(min(delay, remaining))
        delay = min(2 * delay, 30)


def decide(response):
    """Returns None if the cancellation must be repeated."""
    status, outcome = response.status, response.headers["Idempotency-Status"]
    problem = read_problem(response)

    if outcome == "cancelled":
        return "cancelled"
    if outcome == "executed" and problem.get("error.code") == "response-not-stored":
        status = int(problem.get("original_status", status))
    if outcome in ("executed", "replayed", "unrecorded") and 200 <= status < 300:
        return "compensate"
    if outcome in ("in-progress", "unknown"):
        return None
    if outcome in (None, "not-executed") and status in (502, 503, 504):
        return None
    return "escalate"


def read_problem(response: Response) -> dict[str, str]:
    """Returns the members of an error from oncegate, which is plain text if the request accepts only XML."""
    try:
        if response.headers.get_content_type() == "text/plain":
            return dict(line.split(": ", 1) for line in response.body.decode().splitlines())
        problem = json.loads(response.body)
        return {**problem, "error.code": problem["error"]["code"]}
    except (ValueError, LookupError, TypeError):
        return {}
