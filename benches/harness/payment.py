"""The usual payment that benches/payment defines: its request, its response and the tutorial's file."""

import enum
import re
from pathlib import Path

DIRECTORY = Path(__file__).resolve().parents[1] / "payment"

JWT_SECTION = f"""
[jwt]
jwks = "file:{DIRECTORY / "jwks.json"}"
issuer = "https://idp.example/"
audience = ["payments"]
"""

# The answer of `GET /me`.
USER = '{"id":"user_0d4214d29a58103a65974cb3","name":"Aanzng Lrqroxzif","email":"zgeyqnflrhuz@example.com"}'


class Scope(enum.Enum):
    """How the callers are identified."""

    # As in the tutorial's file. It caches no ID, so each request has a lookup.
    LOOKUP = enum.auto()
    # The tutorial's choice for credentials that never change.
    TOKEN = enum.auto()
    JWT = enum.auto()


def read_message(name):
    """Returns the path or the status, the headers and the body of an HTTP message."""
    head, body = (DIRECTORY / name).read_text().split("\n\n")
    first_line, *headers = head.splitlines()
    return first_line.split()[1], dict(line.split(": ", 1) for line in headers), body.rstrip().encode()


PATH, HEADERS, BODY = read_message("request.http")
STATUS, RESPONSE_HEADERS, RESPONSE_BODY = read_message("response.http")


def nginx_locations():
    """Returns the `location` blocks with which nginx answers the payment and the lookup."""
    set_by_nginx = ("Server", "Date", "Content-Type", "Content-Length")
    headers = [f"add_header {name} '{value}';" for name, value in RESPONSE_HEADERS.items() if name not in set_by_nginx]
    return f"""
    location = {PATH} {{ {' '.join(headers)} return {STATUS} '{RESPONSE_BODY.decode()}'; }}
    location = /me {{ return 200 '{USER}'; }}
    """


def configuration(admin_port, scope, encryption):
    """Returns the tutorial's file, with timeouts that a machine at full load can meet."""
    text = (DIRECTORY / "oncegate.toml").read_text()
    text = text.replace("[store]", '[store]\ntimeout = "10s"').replace("[defaults]", '[defaults]\nlease = "40s"')
    if scope is not Scope.LOOKUP:
        text = re.sub(r"(?m)^(scope|forward_auth) = .*\n", "", text)
    if scope is Scope.JWT:
        text = text.replace("[defaults]", '[defaults]\nscope = ["jwt:sub"]') + JWT_SECTION
    if not encryption:
        text = re.sub(r"(?m)^encryption_key = .*", "", text)
    return f'admin.listen = "127.0.0.1:{admin_port}"\n{text}'
