"""The example API, with five more ways to make a payment. Each understands only the requests of its guide.

    POST /webhooks/stripe      accepts an event with the signature "valid", but loses it if the file "broken" exists
    POST /checkout/preview/    takes an HTML form
    POST /graphql              takes the mutation CreateTransfer, and the lookup and probe of graphql.toml
    POST /rpc                  takes a JSON-RPC call, unless it has the cookie "session=expired"
    POST /soap                 takes a SOAP envelope

Listens on 127.0.0.1:9000.
"""

import contextlib
import json
import runpy
from http.server import ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import parse_qs
from xml.etree import ElementTree

api = SimpleNamespace(**runpy.run_path(str(Path(__file__).resolve().parents[2] / "docker/legacy_api.py")))


def pay(order_id):
    return api.create_payment(4200, {"order_id": order_id})["id"]


class Protocols(api.Payments):
    def do_POST(self):
        handlers = {
            "/webhooks/stripe": self.webhook,
            "/checkout/preview/": self.form,
            "/graphql": self.graphql,
            "/rpc": self.json_rpc,
            "/soap": self.soap,
        }
        if self.path not in handlers:
            return super().do_POST()
        return handlers[self.path](self.body.decode())

    def webhook(self, body):
        if self.headers.get("Stripe-Signature") != "valid":
            return self.respond(400, {"error": "bad signature"})
        if not Path("broken").exists():
            pay(json.loads(body)["id"])
        return self.respond(202, {"received": True})

    def form(self, body):
        payment = pay(parse_qs(body)["item"][0])
        self.respond(303, {}, {"Location": f"/thanks/{payment}"})

    def graphql(self, body):
        call = json.loads(body)
        variables = call.get("variables", {})

        user = api.USERS.get(self.headers.get("Authorization"))
        if not user:
            error = {"message": "Log in", "extensions": {"code": "UNAUTHENTICATED"}}
            return self.respond(200, {"data": {"me": None}, "errors": [error]})

        if "input" in variables:
            payment = api.create_payment(variables["input"]["amount"], variables["input"])
            data = {"createTransfer": {"__typename": "Payload", "id": payment["id"], "userErrors": []}}
        elif "reference" in variables:
            found = [payment for payment in api.LEDGER if payment.get("reference") == variables["reference"]]
            data = {"transfers": [{**payment, "status": payment["status"].upper()} for payment in found]}
        else:
            data = {"me": {"id": user}}
        return self.respond(200, {"data": data})

    def json_rpc(self, body):
        call = json.loads(body)
        if self.headers.get("Cookie") == "session=expired":
            outcome = {"error": {"code": 100, "message": "Session expired"}}
        else:
            outcome = {"result": pay(call["params"]["order"])}
        self.respond(200, {"jsonrpc": "2.0", "id": call["id"], **outcome})

    def soap(self, body):
        payment = pay(ElementTree.fromstring(body).findtext(".//{*}Order"))
        envelope = (
            '<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body>\n'
            f"<TransferResponse>{payment}</TransferResponse>\n"
            "</s:Body></s:Envelope>\n"
        ).encode()

        self.send_response(200)
        self.send_header("Content-Type", "text/xml")
        self.send_header("Content-Length", str(len(envelope)))
        self.end_headers()
        self.wfile.write(envelope)


if __name__ == "__main__":
    server = ThreadingHTTPServer(("127.0.0.1", 9000), Protocols)
    print("example API listening on http://127.0.0.1:9000", flush=True)
    with contextlib.suppress(KeyboardInterrupt):
        server.serve_forever()
