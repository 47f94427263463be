// Pays from a page in Chromium, with Workbox's queue or with axios. Usage: node cross_origin.js API_URL
//
// Each line of input is a JSON object whose `step` names an entry of STEPS. The reply is one line.

/* global self, workbox, axios */

const fs = require("node:fs");
const { once } = require("node:events");
const path = require("node:path");
const readline = require("node:readline");
const express = require("express");
const { launch } = require("../browser");

const url = `${process.argv[2]}/payments`;

const readPackageFile = (file) => fs.readFileSync(path.join(process.env.NODE_PATH, file), "utf8");

/** Runs in the service worker. Queues each payment whose `fetch` fails, as `BackgroundSyncPlugin` does. */
function serviceWorker() {
  // The browser would choose the time of each `sync` event, so a message takes its place.
  const queue = new workbox.backgroundSync.Queue("payments", { forceSyncFallback: true });

  self.addEventListener("activate", (event) => event.waitUntil(self.clients.claim()));

  self.addEventListener("fetch", (event) => {
    const { request } = event;
    const enqueue = () => queue.pushRequest({ request }).then(Response.error);
    if (request.method === "POST") event.respondWith(fetch(request.clone()).catch(enqueue));
  });

  self.addEventListener("message", async ({ source }) => {
    // This is Workbox's default handler for `sync`. It fails if a request has to stay in the queue.
    await queue.replayRequests().catch(() => {});
    source.postMessage(await queue.size());
  });
}

/** Runs in the page. Returns the status, or the error's name. */
async function payThroughWorker({ url, key }) {
  const { serviceWorker } = navigator;
  if (!serviceWorker.controller) {
    const controlled = new Promise((resolve) => (serviceWorker.oncontrollerchange = resolve));
    await serviceWorker.register("/worker.js");
    await controlled;
  }

  const headers = { Authorization: "Bearer alice", "Idempotency-Key": key };
  return fetch(url, { method: "POST", headers, body: "{}" }).then(
    (response) => response.status,
    (error) => error.name,
  );
}

/** Runs in the page. Replays the queue, and returns the number of payments that are left in it. */
function replayQueue() {
  return new Promise((resolve) => {
    navigator.serviceWorker.onmessage = ({ data }) => resolve(`${data} queued`);
    navigator.serviceWorker.controller.postMessage("sync");
  });
}

/** Runs in the page. Retries on axios-retry's default condition, and uses `renewedToken` after a 401. */
async function payWithAxios({ url, key, token, renewedToken }) {
  const client = axios.create();
  self.exports.default(client, { onRetry: self.beforeRetry });
  const headers = (token) => ({ Authorization: `Bearer ${token}`, "Idempotency-Key": key });
  const pay = (token) => client.post(url, {}, { headers: headers(token) });

  try {
    const response = await pay(token).catch((error) => {
      if (error.response?.status !== 401) throw error;
      return pay(renewedToken);
    });
    return `${response.status} ${response.headers["idempotency-status"]}`;
  } catch (error) {
    return error.message;
  }
}

const STEPS = {
  "go offline": (page) => page.context().setOffline(true).then(() => "offline"),
  "go online": (page) => page.context().setOffline(false).then(() => "online"),
  "pay through the worker": (page, call) => page.evaluate(payThroughWorker, call),
  "replay the queue": (page) => page.evaluate(replayQueue),
  "pay with axios": (page, call) => page.evaluate(payWithAxios, call),
};

/** Serves the page and its scripts, and returns the page's URL. */
async function servePage() {
  const scripts = {
    "/worker.js": [
      readPackageFile("workbox-core/build/workbox-core.prod.js"),
      readPackageFile("workbox-background-sync/build/workbox-background-sync.prod.js"),
      `(${serviceWorker})()`,
    ],
    // axios-retry has no build for browsers, so it gets the globals of CommonJS.
    "/page.js": [
      readPackageFile("axios/dist/axios.min.js"),
      "var module = {}, exports = {}, require = () => module.exports",
      readPackageFile("is-retry-allowed/index.js"),
      readPackageFile("axios-retry/dist/cjs/index.js"),
    ],
  };

  const site = express();
  site.get("/", (request, response) => response.send('<!doctype html><script src="/page.js"></script>'));
  for (const [name, parts] of Object.entries(scripts)) {
    site.get(name, (request, response) => response.type("js").send(parts.join("\n;")));
  }

  const server = site.listen(0, "127.0.0.1");
  await once(server, "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

async function main() {
  const browser = await launch();
  const page = await browser.newPage();
  const lines = readline.createInterface({ input: process.stdin })[Symbol.asyncIterator]();

  // A retry waits for a line of input, so that the test can end an outage first.
  await page.exposeFunction("beforeRetry", async () => {
    console.log("will retry");
    await lines.next();
  });
  await page.goto(await servePage(), { timeout: 0 });

  for await (const line of lines) {
    const call = { url, ...JSON.parse(line) };
    console.log(String(await STEPS[call.step](page, call)));
  }
  await browser.close();
  process.exit();
}

main();
