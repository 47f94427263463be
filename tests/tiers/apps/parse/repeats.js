// Repeats calls that do not go to a class's path, or have no user. Usage: node repeats.js URL.
// Each amount is one payment. The response to a call with the key "lost" never reaches oncegate.

const assert = require("node:assert/strict");
const Parse = require("parse/node");
const { APP_ID, JAVASCRIPT_KEY, MASTER_KEY } = require("./keys.js");

/** @param {number} amount */
const fields = (amount) => ({ idempotencyKey: `order-${amount}`, amount });

/** @param {number} amount */
const payment = (amount) => new Parse.Object("Payment", fields(amount));

/**
 * Makes a call twice with new objects, as a page would after a reload, and expects one result.
 * @param {() => Promise<string>} call Returns the ID of a payment.
 */
async function repeat(call) {
  const id = await call();
  assert.ok(id);
  assert.equal(await call(), id);
}

/**
 * Pays `first` and the next four amounts, each in another way.
 * @param {number} first
 * @param {{ useMasterKey?: boolean }} options
 */
async function payInEachWay(first, options) {
  await repeat(async () => (await payment(first).save(null, options)).id);
  await repeat(async () => {
    const order = await new Parse.Object("Order").save({ payment: payment(first + 1) }, options);
    return order.get("payment").id;
  });
  await repeat(async () => {
    const withoutKey = Array.from({ length: 19 }, () => new Parse.Object("Order"));
    return (await Parse.Object.saveAll([...withoutKey, payment(first + 2)], options))[19].id;
  });
  await repeat(() => Parse.Cloud.run("charge", fields(first + 3), options));

  // This call pays, and then gets a 404.
  const failing = () => Parse.Cloud.run("charge", { ...fields(first + 4), fails: true }, options);
  await assert.rejects(failing, { code: Parse.Error.OBJECT_NOT_FOUND });
  await assert.rejects(failing, { code: Parse.Error.OBJECT_NOT_FOUND });
}

async function main() {
  Parse.initialize(APP_ID, JAVASCRIPT_KEY, MASTER_KEY);
  Parse.serverURL = process.argv[2];
  Parse.idempotency = true;
  Parse.User.enableUnsafeCurrentUser();

  assert.equal(await Parse.Cloud.run("price"), 42);
  await payInEachWay(1, { useMasterKey: true });

  await Parse.User.signUp("alice", "secret");
  await payInEachWay(6, {});

  // The SDK retries the 502 by itself, and then has oncegate's error for each object of the batch.
  const lost = new Parse.Object("Payment", { idempotencyKey: "lost", amount: 11 });
  const [error] = await new Parse.Object("Order").save({ payment: lost }).catch((errors) => errors);
  assert.match(error.message, /may or may not have been executed/);

  // A batch shares its record with the class's path, and a job's retry cannot become a user's payment.
  await assert.rejects(payment(7).save(), { code: Parse.Error.OTHER_CAUSE, message: /key/ });
  await assert.rejects(payment(1).save(null, { useMasterKey: true }), { code: Parse.Error.OTHER_CAUSE });

  await Parse.User.logOut();
  await assert.rejects(Parse.Cloud.run("charge", fields(9)), { code: Parse.Error.INVALID_SESSION_TOKEN });

  await Parse.User.logIn("alice", "secret");
  assert.ok(await Parse.Cloud.run("charge", fields(9)));

  Parse.initialize(APP_ID, JAVASCRIPT_KEY, "wrong-key");
  await Parse.User.logOut();
  await assert.rejects(payment(1).save(null, { useMasterKey: true }), { code: Parse.Error.OTHER_CAUSE });
}

main();
