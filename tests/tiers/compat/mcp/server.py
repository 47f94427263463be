"""An MCP server and its lookup service, like server.js with `json`."""

import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Annotated

import uvicorn
from mcp.server.mcpserver import Context, MCPServer
from mcp.types import ElicitRequest, ElicitRequestFormParams, InputRequiredResult
from pydantic import Field
from starlette.responses import Response

port, lookup_port, lookup_response, response_format = sys.argv[1:]
server = MCPServer("bank", log_level="CRITICAL")
transfers = []

Recipient = Annotated[str, Field(json_schema_extra={"x-mcp-header": "To"})]
QUESTION = ElicitRequest(
    params=ElicitRequestFormParams(message="Pay?", requested_schema={"type": "object", "properties": {}})
)


@server.tool(structured_output=False)
def create_transfer(to: Recipient, context: Context):
    if to.startswith("payee-"):
        assert "traceparent" in context.request_context.meta, "client.py must have tracing on"

    if to == "busy" and not context.request_state:
        return InputRequiredResult(request_state="postponed")

    if to.startswith("ask-"):
        if not context.input_responses:
            return InputRequiredResult(input_requests={"confirm": QUESTION}, request_state="asked")
        if context.input_responses["confirm"].action != "accept":
            return "declined"

    transfers.append({"to": to, "reference": context.request_context.meta.get("reference")})
    if to == "fails-after-commit":
        raise RuntimeError("the receipt could not be sent")
    return f"paid {to}"


@server.tool(structured_output=False)
def count_transfers(to: Recipient):
    return str(sum(transfer["to"] == to for transfer in transfers))


mcp = server.streamable_http_app(json_response=response_format == "json")


async def authenticate(scope, receive, send):
    is_known = scope["type"] != "http" or dict(scope["headers"]).get(b"authorization", b"").startswith(b"Bearer alice")
    application = mcp if is_known else Response(status_code=401, headers={"WWW-Authenticate": "Bearer"})
    await application(scope, receive, send)


class Lookup(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/ledger":
            return self.send_json(json.dumps([transfer["to"] for transfer in transfers]))

        for transfer in transfers:
            if self.path == f"/transfers/{transfer['reference']}":
                return self.send_json(lookup_response.replace("bob", transfer["to"]))
        self.send_error(404)

    def send_json(self, text):
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", len(text))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


# The test waits only for the MCP server, so the lookup service must listen first.
lookup = ThreadingHTTPServer(("127.0.0.1", int(lookup_port)), Lookup)
threading.Thread(target=lookup.serve_forever, daemon=True).start()
uvicorn.run(authenticate, port=int(port), log_level="error")
