"""An MCP client with tracing on. It is used like client.js, but has no sessions.

`answer` is the user's answer if the tool asks for confirmation: `accept` or `decline`. Unless the tool is
`listed`, the first request lacks a header, and gets -32020.
"""

import asyncio
import json
import sys

import httpx2
from mcp import Client, MCPError
from mcp.client.streamable_http import streamable_http_client
from mcp.types import ElicitResult
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider


async def pay(http, to, key, answer=None, listed=True):
    async def confirm(_context, _question):
        return ElicitResult(action=answer, content={})

    transport = streamable_http_client(sys.argv[1], http_client=http, keep_open_on_network_error=True)
    async with Client(transport, elicitation_callback=confirm) as client:
        if listed:
            await client.list_tools()
        try:
            result = await client.call_tool("create_transfer", {"to": to}, meta={"idempotencyKey": key})
        except (MCPError, httpx2.TransportError) as error:
            return f"error: {error}"

    text = result.content[0].text
    return f"tool error: {text}" if result.is_error else text


async def main():
    trace.set_tracer_provider(TracerProvider())
    async with httpx2.AsyncClient(headers={"Authorization": "Bearer alice"}, timeout=None) as http:
        for line in sys.stdin:
            print(await pay(http, **json.loads(line)), flush=True)


asyncio.run(main())
