// An agent with the TypeScript SDK, set up as the guide describes. See scenarios.rs.
// Usage: node application.js URL

const { randomUUID } = require("node:crypto");
const { Client, StreamableHTTPClientTransport } = require("@modelcontextprotocol/client");
const { ask, run } = require("../scenarios");

/** The user's access token, and their answer to each question. */
const user = { token: undefined, answer: undefined };

const authProvider = {
  token: async () => user.token,
  async onUnauthorized() {
    user.token &&= `alice.${randomUUID()}`;
  },
};

/** Returns a client that has not listed the tools, so its first call gets -32020 and is sent again. */
async function connect({ canAsk = true } = {}) {
  user.token = "alice";

  const options = { versionNegotiation: { mode: "auto" }, capabilities: canAsk ? { elicitation: {} } : {} };
  const client = new Client({ name: "agent", version: "1.0.0" }, options);
  if (canAsk) {
    client.setRequestHandler("elicitation/create", async () => ({ action: user.answer, content: {} }));
  }

  await client.connect(new StreamableHTTPClientTransport(new URL("/mcp", process.argv[2]), { authProvider }));
  return client;
}

function describe(error) {
  const problem = error.message.match(/"code":"([a-z-]+)"/);
  return `error: ${problem?.[1] ?? error.code ?? error.message}`;
}

function call(client, name, parameters, key) {
  return client
    .callTool({ name, arguments: parameters, _meta: { idempotencyKey: key } })
    .then((result) => (result.isError ? "tool error" : result.content[0].text), describe);
}

/** Returns a function that makes one more attempt at the same transfer. */
function transfer(to) {
  const key = randomUUID();
  return (client) => call(client, "create_transfer", { to }, key);
}

function countTransfers(client) {
  return call(client, "count_transfers", { to: "read" }, "read");
}

run({
  success: async () => transfer("success")(await connect()),
  async decline() {
    const [client, attempt] = [await connect(), transfer("ask-decline")];
    user.answer = "decline";
    const first = await attempt(client);
    user.answer = "accept";
    return [first, await attempt(client)];
  },
  async "missing capability"() {
    const attempt = transfer("ask-capability");
    return [await attempt(await connect({ canAsk: false })), await attempt(await connect())];
  },
  "only a request state": async () => transfer("busy")(await connect()),
  async "failure after the payment"() {
    const [client, attempt] = [await connect(), transfer("fails-after-commit")];
    return [await attempt(client), await attempt(client)];
  },
  async "expired credential"() {
    const client = await connect();
    user.token = "expired";
    return transfer("expired")(client);
  },
  async "expiry after the payment"() {
    const [client, attempt] = [await connect(), transfer("late")];
    const first = await attempt(client);
    user.token = `alice.${randomUUID()}`;
    return [first, await attempt(client)];
  },
  async guest() {
    const client = await connect();
    user.token = undefined;
    return transfer("guest")(client);
  },
  async read() {
    const client = await connect();
    return [await countTransfers(client), await transfer("read")(client), await countTransfers(client)];
  },
  async "lost response"() {
    const [client, attempt] = [await connect(), transfer("lost")];
    await client.listTools();
    return [await attempt(client), await attempt(client)];
  },
  async "API outage"() {
    const [client, attempt] = [await connect(), transfer("api")];
    await ask("stop API");
    const during = await attempt(client);
    await ask("start API");
    return [during, await attempt(client)];
  },
  async "store outage"() {
    const [client, attempt] = [await connect(), transfer("store")];
    await ask("stop store");
    const during = [await countTransfers(client), await attempt(client)];
    await ask("start store");
    return [...during, await attempt(client)];
  },
});
