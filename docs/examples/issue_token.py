"""Stands in for an identity provider in docs/guides/caller-scope.md. Use it only for tests.

Usage: python3 issue_token.py USER

Prints a new JWT for USER, which is valid for a day. The first call writes the private key to issuer.key, and the
public key to jwks.json. Needs the openssl command.
"""

import base64
import json
import subprocess
import sys
import time
import uuid
from pathlib import Path

PRIVATE_KEY = Path("issuer.key")
KEY_SET = Path("jwks.json")


def openssl(*arguments, data=None):
    return subprocess.check_output(["openssl", *arguments], input=data)


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def create_keys():
    if KEY_SET.exists():
        sys.exit(f"{KEY_SET} exists, and may hold your real provider's keys; use another folder")

    openssl("genrsa", "-out", PRIVATE_KEY, "2048")
    _, modulus = openssl("rsa", "-in", PRIVATE_KEY, "-noout", "-modulus").decode().split("=")

    public_key = {"kty": "RSA", "kid": "example", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}
    KEY_SET.write_text(json.dumps({"keys": [public_key]}))


def issue(user):
    header = {"alg": "RS256", "kid": "example"}
    claims = {
        "iss": "https://idp.example/",
        "aud": "payments",
        "sub": user,
        "exp": int(time.time()) + 24 * 60 * 60,
        "jti": str(uuid.uuid4()),
    }

    message = ".".join(encode(json.dumps(part).encode()) for part in (header, claims))
    signature = openssl("dgst", "-sha256", "-sign", PRIVATE_KEY, data=message.encode())
    return f"{message}.{encode(signature)}"


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    if not PRIVATE_KEY.exists():
        create_keys()
    print(issue(sys.argv[1]))
