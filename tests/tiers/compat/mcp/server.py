"""An MCP server and its lookup service. It takes the arguments of server.js, and adds a tool that asks the user."""

import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Annotated

import uvicorn
from mcp.server.mcpserver import Context, Elicit, ElicitationResult, MCPServer, Resolve
from pydantic import BaseModel

port, lookup_port, lookup_response, response_format = sys.argv[1:]
server = MCPServer("bank", log_level="CRITICAL")
transfers = []


@server.tool(structured_output=False)
def create_transfer(to: str, reference: str, context: Context):
    assert "traceparent" in context.request_context.meta, "the client must have tracing on"

    transfers.append({"to": to, "reference": reference})
    if to == "fails-after-commit":
        raise RuntimeError("the receipt could not be sent")
    return f"paid {to}"


class Confirmation(BaseModel):
    pass


def ask(to: str) -> Elicit[Confirmation]:
    return Elicit(f"Pay {to}?", Confirmation)


@server.tool(structured_output=False)
def confirmed_transfer(to: str, answer: Annotated[ElicitationResult[Confirmation], Resolve(ask)], context: Context):
    if answer.action != "accept":
        return "declined"
    return create_transfer(to, context.request_context.meta["reference"], context)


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
uvicorn.run(server.streamable_http_app(json_response=response_format == "json"), port=int(port), log_level="error")
