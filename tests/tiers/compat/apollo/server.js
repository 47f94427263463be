// An ordinary Apollo Server without any idempotency handling.
// Usage: node server.js API_PORT CONTROL_PORT
//
// Only the tests use the second port: GET /rows lists the executed mutations, and POST /forget empties the cache of
// persisted queries.

const fs = require("node:fs");
const http = require("node:http");
const { ApolloServer } = require("@apollo/server");
const { startStandaloneServer } = require("@apollo/server/standalone");
const { GraphQLError } = require("graphql");

const [apiPort, controlPort] = process.argv.slice(2).map(Number);

const typeDefs = fs.readFileSync(`${__dirname}/schema.graphql`, "utf8");

/** One row for each transfer. The second transfer to carol has the ID `carol-2`. */
const rows = [];
const persistedQueries = new Map();

function unauthenticated(extensions) {
  return new GraphQLError("log in", { extensions: { code: "UNAUTHENTICATED", ...extensions } });
}

function userOf({ user }) {
  if (!user) {
    throw unauthenticated();
  }
  return user;
}

function createTransfer(_parent, { input }, context) {
  const user = userOf(context);
  if (input.to === "stranger") {
    throw unauthenticated();
  }
  if (input.amount > 1000) {
    return { userErrors: [{ code: "INSUFFICIENT_FUNDS" }] };
  }

  const number = rows.filter((row) => row.to === input.to).length + 1;
  rows.push({ ...input, id: `${input.to}-${number}`, user, key: context.key, status: "PAID" });
  return { id: rows.at(-1).id, userErrors: [] };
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

function sendReceipt() {
  throw unauthenticated();
}

function balance() {
  throw new Error("the balance is unavailable");
}

/**
 * @param {undefined} _parent
 * @param {{ reference: string }} filter
 * @param {{ user: string }} context
 */
function transfers(_parent, { reference }, context) {
  const user = userOf(context);
  return rows.filter((row) => row.user === user && row.reference === reference);
}

/**
 * Runs before GraphQL does, and leaves a missing or expired token to the resolvers. The key is read only so that the
 * tests can count its executions.
 */
async function authenticate({ req }) {
  const token = req.headers.authorization?.replace("Bearer ", "");
  if (token === "revoked") {
    throw unauthenticated();
  }
  if (token === "forged") {
    throw unauthenticated({ http: { status: 401 } });
  }

  const user = token === "expired" ? undefined : token?.split(".")[0];
  return { user, key: req.headers["idempotency-key"]?.replaceAll('"', "") };
}

/**
 * @param {http.IncomingMessage} request
 * @param {http.ServerResponse} response
 */
function answerTest(request, response) {
  if (request.url === "/forget") {
    persistedQueries.clear();
  }
  response.end(JSON.stringify(rows));
}

async function main() {
  const server = new ApolloServer({
    typeDefs,
    resolvers: {
      Query: { balance, transfers, me: (_parent, _arguments, context) => ({ id: userOf(context) }) },
      Mutation: { createTransfer, sendReceipt, subscribe: (_parent, { email }) => email.includes("@") },
      Payload: { receipt, account },
    },
    allowBatchedHttpRequests: true,
    persistedQueries: {
      cache: {
        get: async (hash) => persistedQueries.get(hash),
        set: async (hash, query) => void persistedQueries.set(hash, query),
        delete: async (hash) => persistedQueries.delete(hash),
      },
    },
    // A graceful stop would wait for the relay's connections.
    stopOnTerminationSignals: false,
  });
  await startStandaloneServer(server, { listen: { host: "127.0.0.1", port: apiPort }, context: authenticate });

  // The tests wait for this port, so it opens last.
  http.createServer(answerTest).listen(controlPort, "127.0.0.1");
}

main();
