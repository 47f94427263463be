// Uses Parse Server as an application would. Usage: node application.js URL.
// Prints what it saw in each scenario as JSON. Each payment has its own amount.

const { setTimeout: sleep } = require("node:timers/promises");
const Parse = require("parse/node");
const { ask } = require("./ask.js");
const { APP_ID, JAVASCRIPT_KEY, MASTER_KEY } = require("./keys.js");

const url = process.argv[2];
const master = () => ({ useMasterKey: true });

const fields = (amount) => ({ idempotencyKey: `order-${amount}`, amount });
const payment = (amount, more) => new Parse.Object("Payment", { ...fields(amount), ...more });
const receipt = (saved) => `${saved.get("status")} by ${saved.get("payer")}`;
const pay = (amount, more, options) => payment(amount, more).save(null, options).then(receipt);
const charge = (amount, more, options) => Parse.Cloud.run("charge", { ...fields(amount), ...more }, options);
const count = (amount) => new Parse.Query("Payment").equalTo("amount", amount).count(master());
const logIn = () => Parse.User.logIn("alice", "secret");

/** Returns the result of a call, or its error's code and message. A batch fails with a list of errors. */
const outcome = (call) => call.catch((errors) => [errors].flat().map(({ code, message }) => `${code} ${message}`)[0]);

/** Like `outcome`, for errors whose message names the party that failed. */
const code = (call) => call.catch((errors) => [errors].flat()[0].code ?? "no code");

/** Makes a call twice with new objects, as a page would after a reload. `call` returns a payment's ID. */
async function repeat(call) {
  const ids = new Set([await call(), await call()]);
  return `${ids.size} paid`;
}

/** Sends the credentials in headers, as Android and REST clients do. */
async function rest(path, body) {
  const headers = {
    "X-Parse-Application-Id": APP_ID,
    "X-Parse-JavaScript-Key": JAVASCRIPT_KEY,
    "X-Parse-Session-Token": Parse.User.current().getSessionToken(),
  };
  if (!(body instanceof FormData)) {
    headers["Content-Type"] = "application/json";
    body = JSON.stringify(body);
  }

  const response = await fetch(`${url}/${path}`, { method: "POST", headers, body });
  return response.json();
}

/** Runs `action` without the SDK's immediate retries, as if the fault outlasted them. */
async function withoutRetries(action) {
  const limit = Parse.CoreManager.get("REQUEST_ATTEMPT_LIMIT");
  Parse.CoreManager.set("REQUEST_ATTEMPT_LIMIT", 1);
  try {
    return await action();
  } finally {
    Parse.CoreManager.set("REQUEST_ATTEMPT_LIMIT", limit);
  }
}

/** Calls `saveEventually`, and returns the length of the queue. Only the scenario resends it. */
async function enqueue(object) {
  await object.saveEventually();
  Parse.EventuallyQueue.stopPoll();
  return Parse.EventuallyQueue.length();
}

/** Lets the SDK poll the server's health and resend its queue. */
async function drainQueue() {
  Parse.EventuallyQueue.poll(50);
  for (let waits = 0; (await Parse.EventuallyQueue.length()) > 0; waits += 1) {
    if (waits === 600) {
      throw new Error("the queue was not sent");
    }
    await sleep(50);
  }
  Parse.EventuallyQueue.stopPoll();
}

/** Uses up the pooled connections to a server that has stopped, which would fail with another error. */
async function dropConnections() {
  const isStale = (error) => error.cause?.code !== "ECONNREFUSED";
  while (await fetch(`${url}/health`).then(() => false, isStale));
}

/** Calls that the example protects. */
const protectedCalls = {
  async success() {
    const [inBatch] = await Parse.Object.saveAll([payment(2)]);
    await charge(3);
    return [await pay(1), receipt(inBatch), await count(3)];
  },

  async decline() {
    const batch = Parse.Object.saveAll([payment(-2)]);
    return [await outcome(batch), await outcome(pay(-1)), await outcome(pay(-1)), await outcome(charge(-3))];
  },

  async "expired credential"() {
    const expired = { sessionToken: Parse.User.current().getSessionToken() };
    await Parse.User.logOut();
    const refusals = [
      await outcome(pay(1, {}, expired)),
      await outcome(pay(4, {}, expired)),
      await outcome(charge(4, {}, expired)),
      await outcome(Parse.Object.saveAll([payment(4)], expired)),
    ];

    await logIn();
    return [...refusals, await pay(4)];
  },

  async "wrong application key"() {
    Parse.CoreManager.set("JAVASCRIPT_KEY", "wrong-key");
    const refusal = await outcome(pay(1));
    Parse.CoreManager.set("JAVASCRIPT_KEY", JAVASCRIPT_KEY);
    return refusal;
  },

  async "repeated calls"() {
    const orders = () => Array.from({ length: 19 }, () => new Parse.Object("Order"));
    return [
      await repeat(async () => (await payment(5).save()).id),
      await repeat(async () => (await new Parse.Object("Order").save({ payment: payment(6) })).get("payment").id),
      await repeat(async () => (await Parse.Object.saveAll([...orders(), payment(7)]))[19].id),
      await repeat(() => charge(8)),
      await repeat(async () => (await rest("classes/Payment", fields(9))).objectId),
      await repeat(async () => (await rest("functions/charge", fields(10))).result),
    ];
  },

  async "repeat with another session and version"() {
    return repeat(async () => {
      await logIn();
      Parse.CoreManager.set("VERSION", `${Parse.CoreManager.get("VERSION")}1`);
      return (await payment(11).save()).id;
    });
  },

  async "repeat of a function that pays and fails"() {
    const call = () => code(charge(12, { fails: true }));
    return { codes: [await call(), await call()], payments: await count(12) };
  },

  async "reused key"() {
    await Parse.Object.saveAll([payment(13)]);
    return code(pay(14, { idempotencyKey: "order-13" }));
  },

  async "lost response"() {
    await ask("lose 15");
    return code(pay(15));
  },

  async "lost response of a function with only the header"() {
    await ask("lose 16");
    await code(charge(16, { idempotencyKey: undefined }));
    return count(16);
  },

  async "payments without a key"() {
    Parse.idempotency = false;
    const calls = [pay, charge].map((call) => code(call(18, { idempotencyKey: undefined }).then(() => "paid")));
    const seen = await Promise.all(calls);
    Parse.idempotency = true;
    return seen;
  },

  async "lost response of a batch"() {
    await ask("lose 17");
    const error = await outcome(Parse.Object.saveAll([payment(17)]));
    return error.includes("may or may not have been executed") ? "unknown" : error;
  },
};

/** Calls that the example only forwards, or that its first lines exclude. */
const otherCalls = {
  async read() {
    const query = () => new Parse.Query("Payment").equalTo("idempotencyKey", "order-1");
    const found = await query().first();
    await found.save({ reference: "changed" });
    return [(await query().first()).get("reference"), receipt(await found.fetch())];
  },

  async "other function"() {
    const status = () => Parse.Cloud.run("paymentStatus", { idempotencyKey: "order-20" });
    return [await status(), await code(pay(20)), await status()];
  },

  async guest() {
    await Parse.User.logOut();
    const seen = [
      await outcome(Parse.Cloud.run("paymentStatus", { idempotencyKey: "order-1" })),
      await outcome(new Parse.Query("Payment").find()),
      await outcome(Parse.Object.saveAll([payment(21)])),
      await outcome(Parse.User.logIn("alice", "wrong")),
    ];
    await logIn();
    return seen;
  },

  async "guest's payment"() {
    await Parse.User.logOut();
    const seen = [await code(pay(1)), await code(charge(3))];
    await logIn();
    return seen;
  },

  async multipart() {
    const form = new FormData();
    form.set("idempotencyKey", "order-1");
    form.set("scan", new Blob(["scan"]), "scan.txt");
    return rest("functions/paymentStatus", form);
  },

  async file() {
    const file = await new Parse.File("receipt.txt", { base64: btoa("paid") }).save();
    return (await fetch(file.url())).text();
  },

  async "batch with credentials in headers"() {
    const requests = [{ method: "POST", path: "/parse/classes/Payment", body: fields(22) }];
    return repeat(async () => (await rest("batch", { requests }))[0].success.objectId);
  },

  async "master key's payment"() {
    await Parse.User.logOut();
    const seen = await code(pay(23, { payer: "job" }, master()));
    await logIn();
    return seen;
  },

  async "lost response of another function"() {
    await ask("lose 24");
    await code(Parse.Cloud.run("unlistedCharge", fields(24)));
    return count(24);
  },

  async "lost response of a function in idempotencyOptions"() {
    await ask("lose 25");
    await code(Parse.Cloud.run("guardedCharge", fields(25)));
    return count(25);
  },
};

const outages = {
  async "API outage"() {
    await ask("stop API");
    await dropConnections();
    const errors = await Promise.all([pay(30), charge(30), Parse.Object.saveAll([payment(30)]), count(30)].map(code));

    await withoutRetries(async () => {
      await enqueue(payment(31));
      await enqueue(new Parse.Object("Order", { note: "queued" }));
      await Parse.EventuallyQueue.sendQueue();
    });
    const queued = await Parse.EventuallyQueue.length();

    await ask("start API");
    await drainQueue();
    const orders = await new Parse.Query("Order").equalTo("note", "queued").count(master());
    return { errors, queued, payments: await count(31), orders };
  },

  async "store outage"() {
    await ask("stop store");
    const save = await code(pay(32));
    await withoutRetries(async () => {
      await enqueue(payment(33));
      await Parse.EventuallyQueue.sendQueue();
    });
    const queued = await Parse.EventuallyQueue.length();

    await ask("start store");
    await drainQueue();
    return { save, queued, payments: await count(33) };
  },

  async "other calls in a store outage"() {
    await ask("stop store");
    const seen = [
      (await logIn()).getUsername(),
      await count(1),
      await outcome(Parse.Cloud.run("paymentStatus", { idempotencyKey: "order-1" })),
      (await new Parse.Object("Order").save({ note: "saved" })).get("note"),
    ];
    await ask("start store");
    return seen;
  },

  // The queue holds the object as JSON, from which the SDK must build the same request again.
  async "queued save whose response was lost"() {
    const user = Parse.User.current();
    await ask("lose 34");
    const more = { ACL: new Parse.ACL(user), customer: user, dueAt: new Date() };
    const queued = await withoutRetries(() => enqueue(payment(34, more)));

    await drainQueue();
    return { queued, payments: await count(34) };
  },

  async "queued save without idempotencyKey whose response was lost"() {
    await ask("lose 35");
    await withoutRetries(() => enqueue(payment(35, { idempotencyKey: undefined })));
    await Parse.EventuallyQueue.sendQueue();
    const queue = await Parse.EventuallyQueue.getQueue();
    const withoutKey = { queued: queue.length, payments: await count(35) };

    // A new version of the application repairs what its predecessor has queued.
    await Parse.EventuallyQueue.setQueue(queue.map((save) => ({ ...save, object: fields(35) })));
    await drainQueue();
    return { withoutKey, payments: await count(35) };
  },
};

async function main() {
  Parse.initialize(APP_ID, JAVASCRIPT_KEY, MASTER_KEY);
  Parse.serverURL = url;
  Parse.idempotency = true;
  Parse.User.enableUnsafeCurrentUser();
  await Parse.User.signUp("alice", "secret");

  const seen = {};
  for (const [name, scenario] of Object.entries({ ...protectedCalls, ...otherCalls, ...outages })) {
    seen[name] = await scenario();
  }
  console.log(JSON.stringify(seen));
}

main();
