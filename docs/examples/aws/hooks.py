"""Sends a botocore client's calls through oncegate. See docs/guides/vendor-apis.md.

    client = boto3.client("pinpoint-sms-voice-v2", config=Config(proxies={}))
    protect(client, account="123456789012")
    for customer_id, number in recipients:
        with_key(f"{job_key}-{customer_id}", client.send_text_message, DestinationPhoneNumber=number, MessageBody=text)

Leave `endpoint_url` as it is, because the signature must cover the host name of AWS. Without `proxies={}`, botocore
sends the request unencrypted to HTTP_PROXY, whatever NO_PROXY says. Send reads through a client without these hooks.
The hooks do not work with aiobotocore, whose calls run after `with_key` has returned.
"""

from contextvars import ContextVar
from functools import partial
from urllib.parse import urlsplit

ONCEGATE = "127.0.0.1:8082"

# Jobs share the client. With a plain variable, one job could be sent with another job's key.
current_key = ContextVar("current_key")


def protect(client, account):
    """`account` names the client's AWS account, so that it never gets the response to another account's call."""
    client.meta.events.register("before-sign", partial(add_headers, account))
    client.meta.events.register("before-send", send_through_oncegate)


def with_key(key, operation, **arguments):
    """Calls the operation with a key. Each call needs its own, such as the job's key followed by the item's ID.

    If the operation has a token such as ClientToken, pass the key there too. Otherwise botocore generates a new token
    for the job's retry, which then gets 422.
    """
    token = current_key.set(key)
    try:
        return operation(**arguments)
    finally:
        current_key.reset(token)


def add_headers(account, request, **_):
    request.headers["X-Account"] = account
    request.headers["Idempotency-Key"] = current_key.get()


def send_through_oncegate(request, **_):
    request.url = urlsplit(request.url)._replace(scheme="http", netloc=ONCEGATE).geturl()
