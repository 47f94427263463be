// Runs the SDKs of clients.js against servers that always give one response.
//
//   node driver.js          each SDK gets a success
//   node driver.js URL      each SDK calls URL
//   node driver.js FILE     FILE is a JSON list of { client, status, headers, body }
//
// Prints a JSON list of { client, error, attempts, accept }.

const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { createServer } = require("node:http");
const clients = require("./clients.js");

const SOAP_RESULT = `<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/">
  <s:Body><PayResponse><id>1</id></PayResponse></s:Body></s:Envelope>`;

function success(client) {
  const [type, body] = client.startsWith("soap")
    ? ["text/xml", SOAP_RESULT]
    : ["application/json", '{"data":{"pay":1}}'];
  return { client, status: 200, headers: [["Content-Type", type]], body };
}

async function call(client, url) {
  try {
    await clients[client](url);
    return { client, error: null };
  } catch (error) {
    return { client, error: String(error) };
  }
}

async function callWithResponse({ client, status, headers, body }) {
  let attempts = 0;
  let accept = null;
  const server = createServer((request, response) => {
    attempts += 1;
    accept = request.headers.accept ?? null;
    request.resume().on("end", () => response.writeHead(status, [...headers, ["Connection", "close"]]).end(body));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");

  const result = await call(client, `http://127.0.0.1:${server.address().port}`);
  server.close();
  return { ...result, attempts, accept };
}

function start(argument) {
  const names = Object.keys(clients);
  if (!argument) return names.map(success).map(callWithResponse);
  if (argument.startsWith("http://")) return names.map((client) => call(client, argument));
  return JSON.parse(readFileSync(argument, "utf8")).map(callWithResponse);
}

// An SDK's idle connection would keep the process running.
Promise.all(start(process.argv[2])).then((results) => process.stdout.write(JSON.stringify(results), process.exit));
