// Serves bank.js with Apollo Server.
// Usage: node server.js API_PORT CONTROL_PORT [without-paths|without-persisted-queries]

const { ApolloServer } = require("@apollo/server");
const { startStandaloneServer } = require("@apollo/server/standalone");
const { apiPort, authenticate, openControlPort, persistedQueries, resolvers, typeDefs } = require("./bank");

const variants = {
  "without-paths": { formatError: ({ message, extensions }) => ({ message, extensions: { code: extensions.code } }) },
  "without-persisted-queries": { persistedQueries: false },
};

async function main() {
  const server = new ApolloServer({
    typeDefs,
    resolvers,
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
    ...variants[process.argv[4]],
  });

  const context = ({ req }) => authenticate(req.headers);
  await startStandaloneServer(server, { listen: { host: "127.0.0.1", port: apiPort }, context });
  openControlPort();
}

main();
