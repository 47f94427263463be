// Makes payments with the client named in the first argument. See clients.rs for the protocol.

const { randomUUID } = require("node:crypto");
const readline = require("node:readline");

async function stripeNode({ url, key, amount, account }) {
  const { hostname, port } = new URL(url);
  const stripe = require("stripe")("sk_test_alice", { host: hostname, port, protocol: "http", telemetry: false });
  try {
    return (await stripe.charges.create({ amount }, { idempotencyKey: key, stripeAccount: account })).id;
  } catch (error) {
    return `${error.type} ${error.statusCode} ${error.code}`;
  }
}

async function axios({ url, token, key = randomUUID(), amount }) {
  const client = require("axios").create();
  const { default: axiosRetry, exponentialDelay } = require("axios-retry");
  const retryCondition = ({ response }) => !response || [409, 502, 503, 504].includes(response.status);
  axiosRetry(client, { retries: 2, retryDelay: exponentialDelay, retryCondition });
  try {
    const headers = { Authorization: `Bearer ${token}`, "Idempotency-Key": key };
    return (await client.post(`${url}/payments`, { amount }, { headers })).data.id;
  } catch ({ name, response }) {
    return `${name} ${response.status} ${response.data.error.code}`;
  }
}

/** Runs in Node.js or in the page. Calls the documented `postOnce` function, with shorter delays between attempts. */
async function documentedFetch({ url, token, key, amount, recipe }) {
  const postOnce = new Function("setTimeout", `return (${recipe})`)((resolve) => setTimeout(resolve, 100));
  try {
    const response = await postOnce(`${url}/payments`, token, { amount }, key);
    const body = await response.json().catch(() => ({ error: { code: "no JSON" } }));
    return response.ok ? body.id : `${response.status} ${body.error.code}`;
  } catch (error) {
    return `${error.name}: ${error.message.replace(/;.*/, "")}`;
  }
}

/** Each device's stored copy of this process's one order. */
const orders = {};

/**
 * Submits the order of `device` with the documented `submitOrder`, `clicks` times at once. With `isLost`, every
 * response is lost. Every error except "already paid" counts as harmless, so that only the function's own checks keep
 * the key. With `nextKey`, the shop stores a new order in place of this one while the request is under way. With
 * `lateCard`, another tab stores a form with that card during the second request.
 */
async function documentedOrder({ url, key, card, device = 1, clicks = 1, isLost, nextKey, lateCard, recipe }) {
  let requests = 0;
  const send = async (...request) => {
    requests++;
    if (lateCard && requests === 2) shop.save({ key, sent: [...shop.load().sent, { card: lateCard }] });

    const response = await fetch(...request);
    if (isLost) throw new TypeError("fetch failed");
    return response;
  };
  const submitOrder = new Function("setTimeout", "fetch", `${recipe}; return submitOrder`)(
    (resolve) => setTimeout(resolve, 100),
    send,
  );

  orders[device] ??= { key, sent: [] };
  const savedKeys = new Set([orders[device].key]);
  const shop = {
    load: () => orders[device],
    save(order) {
      orders[device] = order;
      savedKeys.add(order.key);
    },
    hadNoEffect: ({ code }) => code !== "already_paid",
  };

  const click = () => submitOrder(`${url}/payments`, "alice", { card }, shop);
  const submissions = Array.from({ length: clicks }, click);
  if (nextKey) orders[device] = { key: nextKey, sent: [] };

  try {
    const [{ response, answered }] = await Promise.all(submissions);
    const status = response.headers.get("Idempotency-Status");
    return `${response.status} ${status} for ${answered.card}, new keys: ${savedKeys.size - 1}`;
  } catch (error) {
    return `${error.message.replace(/;.*/, "")}, new keys: ${savedKeys.size - 1}`;
  }
}

/** Runs in the page. Makes one attempt, and reports which headers the script can read. */
async function singleFetch({ url, token, key, amount, credentials }) {
  const headers = { Authorization: `Bearer ${token}`, "Content-Type": "application/json", "Idempotency-Key": key };
  const body = JSON.stringify({ amount });
  try {
    const response = await fetch(`${url}/payments`, { method: "POST", headers, body, credentials });
    const { id, code, error } = await response.json();
    const retryAfter = response.headers.has("Retry-After") ? " Retry-After" : "";
    return `${response.status} ${id ?? code ?? error.code} ${response.headers.get("Idempotency-Status")}${retryAfter}`;
  } catch (error) {
    return error.name;
  }
}

let browser;
let page;

async function inPage(script, call) {
  browser ??= await require("../browser").launch();
  page ??= await browser.newPage();
  if (page.url() !== `${call.origin}/`) {
    await page.goto(call.origin, { timeout: 0 });
  }
  return page.evaluate(script, call);
}

const CLIENTS = {
  "stripe-node": stripeNode,
  axios,
  "Apollo Client": (call) => require("../apollo/client")(call),
  "Node.js": (call) => documentedFetch({ key: randomUUID(), ...call }),
  order: documentedOrder,
  "two tabs": require("./two_tabs"),
  Chromium: (call) => inPage(documentedFetch, { key: randomUUID(), ...call }),
  fetch: (call) => inPage(singleFetch, call),
};

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    console.log(await CLIENTS[process.argv[2]](JSON.parse(line)));
  }
  await browser?.close();
  process.exit();
}

main();
