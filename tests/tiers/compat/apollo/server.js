// An ordinary Apollo Server without any idempotency handling.
// Usage: node server.js API_PORT CONTROL_PORT
//
// Only the tests use the second port: GET /rows lists the executed mutations, and POST /forget empties the cache of
// persisted queries.

const http = require("node:http");
const { ApolloServer } = require("@apollo/server");
const { startStandaloneServer } = require("@apollo/server/standalone");
const { GraphQLError } = require("graphql");

const [apiPort, controlPort] = process.argv.slice(2).map(Number);

const typeDefs = `
  input Details { amount: Int!, reference: String }
  type Payload { id: Int, userErrors: [String!]! }
  enum Status { PAID, DECLINED }
  type Transfer { id: Int!, reference: String, status: Status! }
  type User { id: ID! }
  type Query { balance: Int, me: User, transfers(reference: String!): [Transfer!]! }
  type Mutation {
    createTransfer(input: Details!): Payload
    createRefund(input: Details!): Payload
  }
`;

const USERS_BY_TOKEN = new Map([
  ["Bearer alice", "alice"],
  ["Bearer alice-renewed", "alice"],
  ["Bearer bob", "bob"],
]);

/** One row for each executed mutation. A row's ID is its index. */
const rows = [];
const persistedQueries = new Map();

function insert(_parent, { input }, { user, key }) {
  if (input.amount <= 0) {
    return { id: null, userErrors: ["the amount must be positive"] };
  }

  const id = rows.length;
  rows.push({ id, user, key, reference: input.reference, status: "PAID" });
  return { id, userErrors: [] };
}

function balance() {
  throw new Error("the balance is unavailable");
}

/**
 * @param {undefined} _parent
 * @param {{ reference: string }} filter
 * @param {{ user: string }} context
 */
function transfers(_parent, { reference }, { user }) {
  return rows.filter((row) => row.user === user && row.reference === reference);
}

/** Runs before GraphQL does. The key is read only so that the tests can count its executions. */
async function authenticate({ req }) {
  const user = USERS_BY_TOKEN.get(req.headers.authorization);
  if (!user) {
    throw new GraphQLError("unknown user", { extensions: { code: "UNAUTHENTICATED", http: { status: 401 } } });
  }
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
      Query: { balance, transfers, me: (_parent, _arguments, { user }) => ({ id: user }) },
      Mutation: { createTransfer: insert, createRefund: insert },
    },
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
