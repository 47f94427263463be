// Calls a mutation with Apollo Client, set up as the GraphQL guide and its example describe.

const { createHash } = require("node:crypto");
const apollo = require("@apollo/client");
const { SetContextLink } = require("@apollo/client/link/context");
const { ErrorLink } = require("@apollo/client/link/error");
const { PersistedQueryLink } = require("@apollo/client/link/persisted-queries");
const { RetryLink } = require("@apollo/client/link/retry");

const { ApolloClient, ApolloLink, CombinedGraphQLErrors, HttpLink, InMemoryCache, ServerError, gql } = apollo;

function sha256(query) {
  return createHash("sha256").update(query).digest("hex");
}

/** oncegate's own 401 does not count, because a client that was written for the API does not know it. */
function isExpired(error) {
  if (CombinedGraphQLErrors.is(error)) {
    return error.errors[0].extensions?.code === "UNAUTHENTICATED";
  }
  return ServerError.is(error) && error.bodyText.includes("the token has expired");
}

/**
 * Returns the ID that the mutation created, or the error that the caller sees. If the token has expired, the client
 * tries once more with a new token of Alice's.
 */
module.exports = async function mutate({ url, token, key, amount, to, fields = "id", isPersisted }) {
  const renew = new ErrorLink(({ error, operation, forward }) => {
    if (isExpired(error)) {
      token = "alice.renewed";
      return forward(operation);
    }
  });
  const links = [
    renew,
    new RetryLink({ delay: { initial: 10 } }),
    new SetContextLink(({ headers }) => ({ headers: { ...headers, Authorization: `Bearer ${token}` } })),
    ...(isPersisted ? [new PersistedQueryLink({ sha256 })] : []),
    new HttpLink({ uri: `${url}/graphql` }),
  ];
  const client = new ApolloClient({ link: ApolloLink.from(links), cache: new InMemoryCache() });

  try {
    const { data } = await client.mutate({
      mutation: gql(`mutation CreateTransfer($input: Details!) { createTransfer(input: $input) { ${fields} } }`),
      variables: { input: { to, amount } },
      context: { headers: { "Idempotency-Key": key } },
      fetchPolicy: "no-cache",
    });
    return data.createTransfer.id;
  } catch (error) {
    return `${error.name}: ${error.message}`;
  }
};
