// An ordinary Apollo Server without any idempotency handling, and its lookup service.
// Usage: node server.js API_PORT LOOKUP_PORT
//
// The lookup service also has two endpoints for the tests: GET /rows lists the executed mutations, and POST /forget
// empties the cache of persisted queries.

const http = require("node:http");
const { ApolloServer } = require("@apollo/server");
const { startStandaloneServer } = require("@apollo/server/standalone");
const { GraphQLError } = require("graphql");

const [apiPort, lookupPort] = process.argv.slice(2).map(Number);

const typeDefs = `
  input Details { amount: Int!, reference: String }
  type Payload { id: Int, userErrors: [String!]! }
  type Query { balance: Int }
  type Mutation {
    createTransfer(input: Details!): Payload
    createRefund(input: Details!): Payload
  }
`;

/** One row for each executed mutation. A row's ID is its index. */
const rows = [];
const persistedQueries = new Map();

function insert(_parent, { input }, { key }) {
  if (input.amount <= 0) {
    return { id: null, userErrors: ["the amount must be positive"] };
  }

  const id = rows.length;
  rows.push({ id, key, reference: input.reference });
  return { id, userErrors: [] };
}

function balance() {
  throw new Error("the balance is unavailable");
}

/** Runs before GraphQL does. The key is read only so that the tests can count its executions. */
async function authenticate({ req }) {
  if (req.headers.authorization !== "Bearer alice") {
    throw new GraphQLError("unknown user", { extensions: { code: "UNAUTHENTICATED", http: { status: 401 } } });
  }
  return { key: req.headers["idempotency-key"].replaceAll('"', "") };
}

function answerLookup(request, response) {
  const reply = (status, body) => {
    response.writeHead(status, { "Content-Type": "application/graphql-response+json; charset=utf-8" });
    response.end(JSON.stringify(body));
  };

  if (request.url === "/rows") {
    return reply(200, rows);
  }
  if (request.url === "/forget") {
    persistedQueries.clear();
    return reply(200, {});
  }

  const row = rows.find(({ reference }) => request.url === `/transfers/${reference}`);
  if (!row) {
    return reply(404, {});
  }
  reply(200, { data: { createTransfer: { __typename: "Payload", id: row.id, userErrors: [] } } });
}

async function main() {
  const server = new ApolloServer({
    typeDefs,
    resolvers: { Query: { balance }, Mutation: { createTransfer: insert, createRefund: insert } },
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
  http.createServer(answerLookup).listen(lookupPort, "127.0.0.1");
}

main();
