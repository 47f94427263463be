// An application with Apollo Client, which logs in again after UNAUTHENTICATED. See scenarios.rs.
// Usage: node application.js tokens|cookies URL

const { randomUUID } = require("node:crypto");
const { ApolloClient, ApolloLink, CombinedGraphQLErrors, HttpLink, InMemoryCache, gql } = require("@apollo/client");
const { SetContextLink } = require("@apollo/client/link/context");
const { ErrorLink } = require("@apollo/client/link/error");
const { RetryLink } = require("@apollo/client/link/retry");
const { from, mergeMap } = require("rxjs");
const { ask, run } = require("../scenarios");

const [credentials, url] = process.argv.slice(2);

/** Returns the headers of a browser that has opened a page of the Django server. */
async function visit(path) {
  const response = await fetch(url + path);
  const cookies = response.headers.getSetCookie().map((cookie) => cookie.split(";")[0]);
  return { Cookie: cookies.join("; "), "X-CSRFToken": await response.text() };
}

const { logIn, expired, guest } = {
  tokens: {
    logIn: async () => ({ Authorization: `Bearer alice.${randomUUID()}` }),
    expired: async () => ({ Authorization: "Bearer expired" }),
    guest: async () => ({}),
  },
  cookies: {
    logIn: () => visit("/login"),
    expired: async () => {
      const headers = await visit("/");
      return { ...headers, Cookie: `${headers.Cookie}; sessionid=${"0".repeat(32)}` };
    },
    guest: () => visit("/"),
  },
}[credentials];

const TRANSFER = gql`
  mutation CreateTransfer($input: Details!) {
    createTransfer(input: $input) { id userErrors { code } }
  }
`;
const TRANSFER_WITH_RECEIPT = gql`
  mutation CreateTransfer($input: Details!) {
    createTransfer(input: $input) { ...Paid userErrors { code } }
  }
  fragment Paid on Payload { id receipt }
`;

async function connect(start = logIn) {
  let session = await start();

  const renew = new ErrorLink(({ error, operation, forward }) => {
    const isExpired = CombinedGraphQLErrors.is(error) && error.errors[0].extensions?.code === "UNAUTHENTICATED";
    if (isExpired && start !== guest) {
      return from(logIn().then((renewed) => (session = renewed))).pipe(mergeMap(() => forward(operation)));
    }
  });
  const links = [
    renew,
    new RetryLink({ delay: { initial: 10 }, attempts: { max: 2 } }),
    new SetContextLink(({ headers }) => ({ headers: { ...headers, ...session } })),
    new HttpLink({ uri: `${url}/graphql` }),
  ];
  return new ApolloClient({ link: ApolloLink.from(links), cache: new InMemoryCache() });
}

function describe(error) {
  if (CombinedGraphQLErrors.is(error)) {
    return error.errors[0].message;
  }
  return error.statusCode ? `${error.statusCode} ${JSON.parse(error.bodyText).error.code}` : error.message;
}

function withKey(key) {
  return { headers: { "Idempotency-Key": key } };
}

/** Returns a function that makes one more attempt at the same transfer. */
function transfer(client, to, mutation = TRANSFER) {
  const context = withKey(randomUUID());
  return (amount = 5) =>
    client
      .mutate({ mutation, variables: { input: { to, amount } }, context })
      .then(({ data }) => data.createTransfer.id ?? data.createTransfer.userErrors[0].code, describe);
}

function read(client, query) {
  const options = { query: gql(query), context: withKey("read"), fetchPolicy: "no-cache" };
  return client.query(options).then(({ data }) => data.me.id, describe);
}

function subscribe(client, email) {
  const mutation = gql("mutation Subscribe($email: String!) { subscribe(email: $email) }");
  const options = { mutation, variables: { email }, context: withKey("newsletter") };
  return client.mutate(options).then(({ data }) => data.subscribe, describe);
}

run({
  success: async () => transfer(await connect(), "success")(),
  async decline() {
    const attempt = transfer(await connect(), "decline");
    return [await attempt(5000), await attempt(5000), await attempt(5)];
  },
  "expired credential": async () => transfer(await connect(expired), "expired")(),
  "expiry after the payment": async () => transfer(await connect(), "late", TRANSFER_WITH_RECEIPT)(),
  guest: async () => transfer(await connect(guest), "guest")(),
  async read() {
    const client = await connect();
    return [await read(client, "query Me { me { id } }"), await read(client, "query Balance { balance }")];
  },
  async "other mutation"() {
    const client = await connect(guest);
    return [await subscribe(client, "a@example.com"), await subscribe(client, "b@example.com")];
  },
  async "second click"() {
    const attempt = transfer(await connect(), "twice");
    return [await attempt(), await attempt()];
  },
  "lost response": async () => transfer(await connect(), "lost")(),
  async "API outage"() {
    const attempt = transfer(await connect(), "api");
    await ask("stop API");
    const during = await attempt();
    await ask("start API");
    return [during, await attempt()];
  },
  async "store outage"() {
    const client = await connect();
    const attempt = transfer(client, "store");
    await ask("stop store");
    const during = [await read(client, "query Me { me { id } }"), await attempt()];
    await ask("start store");
    return [...during, await attempt()];
  },
});
