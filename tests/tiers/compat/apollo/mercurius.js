// Serves bank.js with Mercurius, behind a middleware that refuses the token `stale` in its own format.
// Usage: node mercurius.js API_PORT CONTROL_PORT

const fastify = require("fastify");
const mercurius = require("mercurius");
const { apiPort, authenticate, openControlPort, resolvers, typeDefs } = require("./bank");

async function main() {
  const server = fastify();

  server.addHook("onRequest", async (request, reply) => {
    if (request.headers.authorization === "Bearer stale") {
      return reply.code(401).send({ message: "the token has expired" });
    }
  });
  await server.register(mercurius, {
    schema: typeDefs,
    resolvers,
    context: (request) => authenticate(request.headers),
    persistedQueryProvider: mercurius.persistedQueryDefaults.automatic(),
  });

  await server.listen({ host: "127.0.0.1", port: apiPort });
  openControlPort();
}

main();
