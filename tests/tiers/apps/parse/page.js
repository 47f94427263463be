// Pays from a page on another origin, while responses are lost and servers are down.
// Usage: node page.js URL. Prints what the page's scripts saw as JSON.

/* global Parse -- the page loads the SDK */

const { once } = require("node:events");
const http = require("node:http");
const { launch } = require("../../compat/browser.js");
const { ask } = require("./ask.js");
const { APP_ID, JAVASCRIPT_KEY } = require("./keys.js");

/** Runs in the page, which has its own `ask`. */
async function pay({ url, appId, javascriptKey }) {
  Parse.initialize(appId, javascriptKey);
  Parse.serverURL = url;
  const user = await Parse.User.signUp("alice", "secret");

  const post = async (fields) => {
    const credentials = { _ApplicationId: appId, _JavaScriptKey: javascriptKey, _SessionToken: user.getSessionToken() };
    const body = JSON.stringify({ ...fields, ...credentials });
    const response = await fetch(`${url}/classes/Payment`, { method: "POST", body });
    return `${response.status} ${response.headers.get("Idempotency-Status")} ${(await response.json()).type}`;
  };
  const save = async (fields) => `paid by ${(await new Parse.Object("Payment").save(fields)).get("payer")}`;

  const seen = {};
  await ask("lose 1");
  seen.fetch = await post({ idempotencyKey: "order-1", amount: 1 }).catch((error) => error.message);
  await ask("lose 2");
  seen.keyInBody = await save({ idempotencyKey: "order-2", amount: 2 }).catch((error) => error.message);
  await ask("lose 3");
  seen.unprotected = await Parse.Cloud.run("unlistedCharge", { amount: 3 }).catch((error) => error.message);

  Parse.idempotency = true;
  await ask("lose 4");
  seen.keyInHeader = await Parse.Cloud.run("charge", { amount: 4 }).catch((error) => error.code);

  seen.queuedWithoutKey = [];
  for (const hasHeader of [true, false]) {
    Parse.idempotency = hasHeader;
    await new Parse.Object("Payment", { amount: 7 }).saveEventually();
    Parse.EventuallyQueue.stopPoll();
    await Parse.EventuallyQueue.sendQueue();
    seen.queuedWithoutKey.push(await Parse.EventuallyQueue.length());
    await Parse.EventuallyQueue.clear();
  }

  for (const [server, amount] of Object.entries({ API: 5, store: 6 })) {
    const payment = () => new Parse.Object("Payment", { idempotencyKey: `order-${amount}`, amount });

    await ask(`stop ${server}`);
    const [saved] = await Promise.allSettled([payment().save(), payment().saveEventually()]);
    Parse.EventuallyQueue.stopPoll();
    const queued = await Parse.EventuallyQueue.length();

    await ask(`start ${server}`);
    await Parse.EventuallyQueue.sendQueue();
    seen[`${server} outage`] = { code: saved.reason?.code, queued, left: await Parse.EventuallyQueue.length() };
  }
  return seen;
}

async function main() {
  const site = http.createServer((_, response) => response.setHeader("Content-Type", "text/html").end("<p>Shop</p>"));
  await once(site.listen(0, "127.0.0.1"), "listening");

  const browser = await launch();
  try {
    const page = await browser.newPage();
    await page.goto(`http://127.0.0.1:${site.address().port}`);
    await page.exposeFunction("ask", ask);
    await page.addScriptTag({ path: require.resolve("parse/dist/parse.min.js") });

    const seen = await page.evaluate(pay, { url: process.argv[2], appId: APP_ID, javascriptKey: JAVASCRIPT_KEY });
    console.log(JSON.stringify(seen));
  } finally {
    await browser.close();
    site.close();
  }
}

main();
