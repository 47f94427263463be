"""The usual payment that benches/payment defines: its request, its response and its settings."""

from . import BENCHES
from .client import Request
from .oncegate import read_settings

DIRECTORY = BENCHES / "payment"


def read_message(name):
    """Returns the path or the status, the headers and the body of an HTTP message."""
    head, body = (DIRECTORY / name).read_text().split("\n\n")
    first_line, *headers = head.splitlines()
    return first_line.split()[1], dict(line.split(": ", 1) for line in headers), body.rstrip()


PAYMENT = Request("POST", *read_message("request.http"))
RESPONSE_STATUS, RESPONSE_HEADERS, RESPONSE_BODY = read_message("response.http")

# The starter file caches no ID, so each request has a lookup. The load generator takes the place
# of a load balancer.
WITH_LOOKUP = read_settings(BENCHES.parent / "src/cli/init/oncegate.toml") | {
    "defaults.mode": "enforce",
}

# The default scope suits credentials that never change.
WITHOUT_LOOKUP = WITH_LOOKUP | {"defaults.scope": None, "defaults.forward_auth": None}

WITH_JWT = WITHOUT_LOOKUP | {
    "defaults.scope": ["jwt:sub"],
    "jwt.jwks": f"file:{DIRECTORY}/jwks.json",
    "jwt.issuer": "https://idp.example/",
    "jwt.audience": ["payments"],
}
