// Calls a mutation with Apollo Client, set up as the GraphQL guide and its example describe.

const { createHash } = require("node:crypto");
const { ApolloClient, ApolloLink, HttpLink, InMemoryCache, gql } = require("@apollo/client");
const { PersistedQueryLink } = require("@apollo/client/link/persisted-queries");
const { RetryLink } = require("@apollo/client/link/retry");

function sha256(query) {
  return createHash("sha256").update(query).digest("hex");
}

/** Returns the ID that the mutation created, or the error that the caller sees. */
module.exports = async function mutate({ url, token, key, amount, isPersisted }) {
  const links = [
    new RetryLink({ delay: { initial: 10 } }),
    ...(isPersisted ? [new PersistedQueryLink({ sha256 })] : []),
    new HttpLink({ uri: `${url}/graphql`, headers: { Authorization: `Bearer ${token}` } }),
  ];
  const client = new ApolloClient({ link: ApolloLink.from(links), cache: new InMemoryCache() });

  try {
    const { data } = await client.mutate({
      mutation: gql("mutation CreateTransfer($input: Details!) { createTransfer(input: $input) { id } }"),
      variables: { input: { amount } },
      context: { headers: { "Idempotency-Key": key } },
    });
    return data.createTransfer.id;
  } catch (error) {
    return `${error.name}: ${error.message}`;
  }
};
