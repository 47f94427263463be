// An MCP server with sessions and one tool, and its lookup service.
// Usage: node server.js PORT LOOKUP_PORT LOOKUP_RESPONSE json|events
//
// LOOKUP_RESPONSE is for a transfer to bob. The lookup service also lists the recipients of all transfers at /ledger.

const http = require("node:http");
const { NodeStreamableHTTPServerTransport } = require("@modelcontextprotocol/node");
const { McpServer } = require("@modelcontextprotocol/server");
const { z } = require("zod");

const [port, lookupPort, lookupResponse, responseFormat] = process.argv.slice(2);
const transfers = [];
const sessions = new Map();

function createTransfer(transfer) {
  transfers.push(transfer);
  if (transfer.to === "fails-after-commit") {
    throw new Error("the receipt could not be sent");
  }
  return { content: [{ type: "text", text: `paid ${transfer.to}` }] };
}

async function openSession() {
  const server = new McpServer({ name: "bank", version: "1.0.0" });
  const inputSchema = z.object({ to: z.string(), reference: z.string().optional() });
  server.registerTool("create_transfer", { inputSchema }, createTransfer);

  const transport = new NodeStreamableHTTPServerTransport({
    enableJsonResponse: responseFormat === "json",
    sessionIdGenerator: () => crypto.randomUUID(),
    onsessioninitialized: (id) => sessions.set(id, transport),
    onsessionclosed: (id) => sessions.delete(id),
  });
  await server.connect(transport);
  return transport;
}

async function serveMcp(request, response) {
  const sessionId = request.headers["mcp-session-id"];
  const transport = sessionId ? sessions.get(sessionId) : await openSession();
  if (!transport) {
    return response.writeHead(404).end();
  }

  await transport.handleRequest(request, response);
}

function sendJson(response, value) {
  response.writeHead(200, { "Content-Type": "application/json" });
  response.end(JSON.stringify(value));
}

function serveLookup(request, response) {
  if (request.url === "/ledger") {
    return sendJson(response, transfers.map((transfer) => transfer.to));
  }

  const transfer = transfers.find(({ reference }) => request.url === `/transfers/${reference}`);
  if (!transfer) {
    return response.writeHead(404).end();
  }
  sendJson(response, JSON.parse(lookupResponse.replace("bob", transfer.to)));
}

// The test waits only for PORT, so the lookup service must listen first.
http.createServer(serveLookup).listen(Number(lookupPort), "127.0.0.1", () => {
  http.createServer(serveMcp).listen(Number(port), "127.0.0.1");
});
