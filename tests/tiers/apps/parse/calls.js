// Makes the SDK's other calls, while the response to each new payment is lost.
// Usage: node calls.js URL.

const assert = require("node:assert/strict");
const Parse = require("parse/node");
const { APP_ID, JAVASCRIPT_KEY, MASTER_KEY } = require("./keys.js");

const pay = (fields, options) => new Parse.Object("Payment").save(fields, options);
const findAmounts = async () =>
  (await new Parse.Query("Payment").ascending("amount").find()).map((payment) => payment.get("amount"));

async function main() {
  Parse.initialize(APP_ID, JAVASCRIPT_KEY, MASTER_KEY);
  Parse.serverURL = process.argv[2];
  Parse.idempotency = true;
  Parse.User.enableUnsafeCurrentUser();

  await Parse.User.signUp("alice", "secret");
  assert.deepEqual(await findAmounts(), []);

  // The SDK's own key covers its own retries.
  const payment = await pay({ amount: 1 });
  await payment.save({ amount: 2 });
  assert.deepEqual(await findAmounts(), [2]);

  // Alice cannot read this payment, so the probe finds it only with the master key.
  await pay({ amount: 3, ACL: new Parse.ACL() }, { useMasterKey: true });
  assert.deepEqual(await findAmounts(), [2]);

  const order = { idempotencyKey: "order-1", amount: 4 };
  const { id } = await pay(order);
  await assert.rejects(pay({ ...order, amount: 5 }));

  // Applications ask for a new login when they get this code.
  const sessionToken = Parse.User.current().getSessionToken();
  const loggedOut = { code: Parse.Error.INVALID_SESSION_TOKEN };
  await Parse.User.logOut();
  await assert.rejects(pay(order), loggedOut);
  await assert.rejects(pay(order, { sessionToken }), loggedOut);

  // A job has no session, so its probe has only the master key.
  await pay({ amount: 6 }, { useMasterKey: true });

  await Parse.User.logIn("alice", "secret");
  Parse.CoreManager.set("VERSION", "js99.0.0");
  assert.equal((await pay(order)).id, id);

  Parse.initialize(APP_ID, "wrong-key");
  await assert.rejects(pay(order), { message: "unauthorized" });
}

main();
