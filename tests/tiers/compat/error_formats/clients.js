// One write with each SDK. A function rejects if the SDK signals an error in its documented way.

const path = require("node:path");
const { ApolloClient, ApolloLink, HttpLink, InMemoryCache, gql } = require("@apollo/client");
const { RetryLink } = require("@apollo/client/link/retry");
const { SQS } = require("@aws-sdk/client-sqs");
const directus = require("@directus/sdk");
const { Gitlab } = require("@gitbeaker/rest");
const { Octokit } = require("@octokit/core");
const { createGraphQLClient } = require("@shopify/graphql-client");
const { PostgrestClient } = require("@supabase/postgrest-js");
const urql = require("@urql/core");
const { retryExchange } = require("@urql/exchange-retry");
const ketting = require("ketting");
const { OpenAI } = require("openai");
const PocketBase = require("pocketbase/cjs");
const soap = require("soap");
const Stripe = require("stripe");

const MUTATION = "mutation { pay }";
const PAYMENT = { amount: 1 };

function throwIfPresent(error) {
  if (error) throw new Error(error.message);
}

async function callSoap(url, headers) {
  const client = await soap.createClientAsync(path.join(__dirname, "pay.wsdl"), { endpoint: url, disableCache: true });
  await client.PayAsync(PAYMENT, {}, headers);
}

module.exports = {
  Apollo(url) {
    const link = ApolloLink.from([new RetryLink({ delay: { initial: 1 } }), new HttpLink({ uri: url })]);
    return new ApolloClient({ link, cache: new InMemoryCache() }).mutate({ mutation: gql(MUTATION) });
  },

  "Directus for GraphQL": (url) => directus.createDirectus(url).with(directus.graphql()).query(MUTATION),

  "Directus for REST": (url) =>
    directus.createDirectus(url).with(directus.rest()).request(directus.createItem("payments", PAYMENT)),

  Gitbeaker: (url) => new Gitlab({ host: url, token: "a" }).Issues.create(1, "title"),

  ketting: (url) => new ketting.Client(url).go("/payments").post({ data: PAYMENT }),

  Octokit: (url) => new Octokit({ baseUrl: url }).request("POST /payments", PAYMENT),

  OpenAI: (url) => new OpenAI({ baseURL: url, apiKey: "a" }).chat.completions.create({ model: "a", messages: [] }),

  PocketBase: (url) => new PocketBase(url).collection("payments").create(PAYMENT),

  async Shopify(url) {
    const { errors } = await createGraphQLClient({ url, headers: { Accept: "application/json" }, retries: 1 }).request(
      MUTATION,
    );
    throwIfPresent(errors);
  },

  soap: (url) => callSoap(url, {}),

  "soap for text/xml": (url) => callSoap(url, { Accept: "text/xml" }),

  SQS(url) {
    const credentials = { accessKeyId: "a", secretAccessKey: "a" };
    const sqs = new SQS({ endpoint: url, region: "us-east-1", credentials, defaultsMode: "standard", md5: false });
    return sqs.sendMessage({ QueueUrl: `${url}/1/payments`, MessageBody: "a" });
  },

  Stripe(url) {
    const { hostname, port } = new URL(url);
    return new Stripe("sk_test_a", { host: hostname, port, protocol: "http" }).charges.create(PAYMENT);
  },

  async Supabase(url) {
    const { error } = await new PostgrestClient(url).from("payments").insert(PAYMENT);
    throwIfPresent(error);
  },

  async urql(url) {
    const exchanges = [retryExchange({ initialDelayMs: 1 }), urql.fetchExchange];
    const { error } = await new urql.Client({ url, exchanges }).mutation(MUTATION, {});
    throwIfPresent(error);
  },
};
