// An MCP client. Usage: node client.js URL
//
// Each line of input is a JSON object with `to` and `key`, and makes one attempt to pay that recipient. With
// `newSession`, the client first ends its session and starts another. Each line of output is the text of the result, or
// the error.

const readline = require("node:readline");
const { Client, StreamableHTTPClientTransport } = require("@modelcontextprotocol/client");

async function connect() {
  const requestInit = { headers: { Authorization: "Bearer alice" } };
  const transport = new StreamableHTTPClientTransport(new URL(process.argv[2]), { requestInit });

  const client = new Client({ name: "agent", version: "1.0.0" }, { versionNegotiation: { mode: "auto" } });
  await client.connect(transport);
  return client;
}

async function pay(client, to, key) {
  const call = { name: "create_transfer", arguments: { to }, _meta: { idempotencyKey: key } };

  try {
    // With `onprogress`, the SDK copies the request's ID to `_meta.progressToken`.
    const result = await client.callTool(call, { onprogress() {} });
    const text = result.content[0].text;
    return result.isError ? `tool error: ${text}` : text;
  } catch (error) {
    return `error: ${error.message}`.replaceAll("\n", " ");
  }
}

async function main() {
  let client = await connect();

  for await (const line of readline.createInterface({ input: process.stdin })) {
    const { to, key, newSession } = JSON.parse(line);
    if (newSession) {
      await client.transport.terminateSession();
      await client.close();
      client = await connect();
    }
    console.log(await pay(client, to, key));
  }

  await client.close();
}

main();
