// The resolvers of server.js and mercurius.js, without any idempotency handling.
//
// Only the tests use the control port: GET /rows lists the executed mutations, and POST /forget empties the cache of
// persisted queries. GET /receipts stands for another service, and answers 401.

const fs = require("node:fs");
const http = require("node:http");
const { RESTDataSource } = require("@apollo/datasource-rest");
const { GraphQLError } = require("graphql");

const [apiPort, controlPort] = process.argv.slice(2).map(Number);

const typeDefs = fs.readFileSync(`${__dirname}/schema.graphql`, "utf8");

/** One row for each transfer. The second transfer to carol has the ID `carol-2`. */
const rows = [];
const persistedQueries = new Map();

class Receipts extends RESTDataSource {
  send() {
    return this.get(`http://127.0.0.1:${controlPort}/receipts`);
  }
}

function unauthenticated(extensions) {
  return new GraphQLError("log in", { extensions: { code: "UNAUTHENTICATED", ...extensions } });
}

function userOf({ user }) {
  if (user === "outage-in-resolver") {
    throw new Error("the database is down");
  }
  if (!user) {
    throw unauthenticated();
  }
  return user;
}

/** After the payment, a transfer to `rest` meets another service's 401, and one to `status-N` passes on that status. */
async function createTransfer(_parent, { input }, context) {
  const user = userOf(context);
  if (input.to === "stranger") {
    throw unauthenticated();
  }
  if (input.amount > 1000) {
    return { userErrors: [{ code: "INSUFFICIENT_FUNDS" }] };
  }

  const id = `${input.to}-${rows.filter((row) => row.to === input.to).length + 1}`;
  rows.push({ ...input, id, user, key: context.key, status: "PAID" });

  if (input.to === "rest") {
    await new Receipts().send();
  }
  if (input.to.startsWith("status-")) {
    const status = Number(input.to.slice("status-".length));
    throw Object.assign(unauthenticated({ http: { status } }), { statusCode: status });
  }
  return { id, userErrors: [] };
}

/** The token expires between the first transfer to `late` and its receipt. */
function receipt({ id }) {
  if (id === "late-1") {
    throw unauthenticated();
  }
  return "sent";
}

function account() {
  throw unauthenticated({ http: { status: 401 } });
}

function refuse() {
  throw unauthenticated();
}

function balance() {
  throw new Error("the balance is unavailable");
}

function transfers(_parent, { reference }, context) {
  const user = userOf(context);
  return rows.filter((row) => row.user === user && row.reference === reference);
}

const resolvers = {
  Query: { balance, transfers, me: (_parent, _arguments, context) => ({ id: userOf(context) }) },
  Mutation: { createTransfer, sendReceipt: refuse, subscribe: (_parent, { email }) => email.includes("@") },
  Payload: { receipt, account, statement: refuse },
};

/**
 * Runs before GraphQL does, and leaves a missing or expired token to the resolvers. The key is read only so that the
 * tests can count its executions.
 */
async function authenticate(headers) {
  const token = headers.authorization?.replace("Bearer ", "");
  if (token === "revoked") {
    throw unauthenticated();
  }
  if (token === "forged") {
    throw unauthenticated({ http: { status: 401 } });
  }
  if (token === "outage-in-context") {
    throw new Error("the database is down");
  }

  const user = token === "expired" ? undefined : token?.split(".")[0];
  return { user, key: headers["idempotency-key"]?.replaceAll('"', "") };
}

function answerTest(request, response) {
  if (request.url === "/receipts") {
    return response.writeHead(401).end();
  }
  if (request.url === "/forget") {
    persistedQueries.clear();
  }
  response.end(JSON.stringify(rows));
}

/** The tests wait for this port, so it must open last. */
function openControlPort() {
  http.createServer(answerTest).listen(controlPort, "127.0.0.1");
}

module.exports = { apiPort, authenticate, openControlPort, persistedQueries, resolvers, typeDefs };
