// An MCP server and its lookup service.
// Usage: node server.js PORT LOOKUP_PORT LOOKUP_RESPONSE json|sessions|events
//
// `json` is the current protocol. The other two have the sessions of the older one, and answer in JSON or in events.
// A transfer to `ask-…` needs the user's confirmation, and one to `busy` is postponed once. The first one to
// `unlinked` needs the user to open a URL.
//
// LOOKUP_RESPONSE is for a transfer to bob. The lookup service also lists the recipients of all transfers at /ledger.

const http = require("node:http");
const { NodeStreamableHTTPServerTransport, toNodeHandler } = require("@modelcontextprotocol/node");
const { McpServer, UrlElicitationRequiredError, createMcpHandler, inputRequired } = require("@modelcontextprotocol/server");
const { z } = require("zod");

const [port, lookupPort, lookupResponse, responseFormat] = process.argv.slice(2);
const transfers = [];
const sessions = new Map();
let isLinked = false;

function text(text) {
  return { content: [{ type: "text", text }] };
}

function createTransfer({ to }, { mcpReq }) {
  if (to === "busy" && !mcpReq.requestState()) {
    return inputRequired({ requestState: "postponed" });
  }

  if (to === "unlinked" && !isLinked) {
    isLinked = true;
    const link = { mode: "url", elicitationId: "1", url: "https://bank.example/link", message: "Link your account" };
    throw new UrlElicitationRequiredError([link]);
  }

  if (to.startsWith("ask-")) {
    const answer = mcpReq.inputResponses?.confirm;
    if (!answer) {
      const confirm = inputRequired.elicit({ message: `Pay ${to}?`, requestedSchema: z.object({}) });
      return inputRequired({ inputRequests: { confirm } });
    }
    if (answer.action !== "accept") {
      return text("declined");
    }
  }

  transfers.push({ to, reference: mcpReq._meta.reference });
  if (to === "fails-after-commit") {
    throw new Error("the receipt could not be sent");
  }
  return text(`paid ${to}`);
}

function countTransfers({ to }) {
  return text(String(transfers.filter((transfer) => transfer.to === to).length));
}

function createServer() {
  const server = new McpServer({ name: "bank", version: "1.0.0" });
  const inputSchema = z.object({ to: z.string().meta({ "x-mcp-header": "To" }) });
  server.registerTool("create_transfer", { inputSchema }, createTransfer);
  server.registerTool("count_transfers", { inputSchema }, countTransfers);
  return server;
}

const serveCurrent = toNodeHandler(createMcpHandler(createServer, { responseMode: "json", logger: {} }));

async function openSession() {
  const transport = new NodeStreamableHTTPServerTransport({
    enableJsonResponse: responseFormat === "sessions",
    sessionIdGenerator: () => crypto.randomUUID(),
    onsessioninitialized: (id) => sessions.set(id, transport),
    onsessionclosed: (id) => sessions.delete(id),
  });
  await createServer().connect(transport);
  return transport;
}

async function serveMcp(request, response) {
  if (!request.headers.authorization?.startsWith("Bearer alice")) {
    return response.writeHead(401, { "WWW-Authenticate": "Bearer" }).end();
  }
  if (responseFormat === "json") {
    return serveCurrent(request, response);
  }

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
