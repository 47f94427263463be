"""Makes payments with the client named in the first argument. See clients.rs for the protocol.

Each client imports its library on first use, because the imports are slow.
"""

import functools
import io
import json
import os
import re
import subprocess
import sys
import time
import uuid


def stripe_python(call):
    import stripe

    client = stripe.StripeClient("sk_test_alice", base_addresses={"api": call["url"]}, max_network_retries=2)
    options = {"idempotency_key": call.get("key"), "stripe_account": call.get("account")}
    try:
        return client.v1.charges.create({"amount": call["amount"]}, options).id
    except stripe.StripeError as error:
        return f"{type(error).__name__} {error.http_status} {error.error.code}"


def stripe_file(call):
    """Uploads `amount` bytes. The SDK adds a key by itself."""
    import stripe

    stripe.api_key, stripe.upload_api_base = "sk_test_alice", call["url"]
    file = io.BytesIO(b"x" * call["amount"])
    return stripe.File.create(purpose="dispute_evidence", file=file).id


@functools.cache
def aws_client(service, url):
    import botocore.config
    import botocore.session

    client = botocore.session.get_session().create_client(
        service,
        region_name="us-east-1",
        endpoint_url=url,
        aws_access_key_id="alice",
        aws_secret_access_key="secret",
        config=botocore.config.Config(retries={"mode": "standard"}),
    )
    # Attempts in the same second have the same signature. Always use a new second, so that results are repeatable.
    client.meta.events.register("before-sign", lambda **_: time.sleep(1.01 - time.time() % 1))
    return client


def botocore_ecs(call):
    client = aws_client("ecs", call["url"])
    token = {"clientToken": call["key"]} if "key" in call else {}
    try:
        return client.run_task(taskDefinition="pay", count=call["amount"], **token)["tasks"][0]["taskArn"]
    except client.exceptions.ClientError as error:
        return f"ClientError {error.response['Error']['Code']}"


def botocore_ec2(call):
    from botocore.parsers import ResponseParserError

    client = aws_client("ec2", call["url"])
    token = {"ClientToken": call["key"]} if "key" in call else {}
    try:
        return client.run_instances(MinCount=1, MaxCount=call["amount"], **token)["ReservationId"]
    except ResponseParserError as error:
        return "ResponseParserError " + re.search(r'"code":"(.*?)"', str(error))[1]


def urllib3_client(call):
    """Sends no key if `key` is null."""
    import urllib3

    statuses = call.get("retried_statuses", [409, 502, 503, 504])
    retries = urllib3.Retry(
        total=2, backoff_factor=0.2, allowed_methods=None, status_forcelist=statuses, raise_on_status=False
    )

    headers = {"Authorization": f"Bearer {call['token']}"}
    if key := call.get("key", str(uuid.uuid4())):
        headers["Idempotency-Key"] = key

    body = {"amount": call["amount"]}
    response = urllib3.request("POST", call["url"] + "/payments", json=body, headers=headers, retries=retries)
    return response.json().get("id") or f"{response.status} {response.json()['error']['code']}"


def curl(call, shell=("sh",)):
    """Runs the documented script, with shorter delays between attempts."""
    script = """
        curl() { command curl -q "$@"; }
        sleep() { command sleep 0.1; }
    """
    script += call["recipe"].replace("4200", str(call["amount"])).replace("https://api.example.com", call["url"])
    variables = {"TOKEN": call["token"], "KEY": call.get("key", str(uuid.uuid4()))}
    result = subprocess.run([*shell, "-c", script], env=os.environ | variables, capture_output=True, check=False)

    body = json.loads(result.stdout) if result.stdout.startswith(b"{") else {"error": {"code": "no JSON"}}
    summary = body["id"] if result.returncode == 0 else f"exit {result.returncode} {body['error']['code']}"
    return f"{summary}, unknown" if b"outcome unknown" in result.stderr else summary


CLIENTS = {
    "stripe-python": stripe_python,
    "stripe.File": stripe_file,
    "botocore ECS": botocore_ecs,
    "botocore EC2": botocore_ec2,
    "urllib3": urllib3_client,
    "curl": curl,
    "curl in a strict shell": functools.partial(curl, shell=("bash", "-euo", "pipefail")),
}

for line in sys.stdin:
    print(CLIENTS[sys.argv[1]](json.loads(line)), flush=True)
