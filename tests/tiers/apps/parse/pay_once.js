// Saves one payment as Alice, with the SDK's own retries. Usage: node pay_once.js URL KEY AMOUNT [READER_ROLE].
// With a role, only its members can read the payment. Prints "paid" or the error.

const Parse = require("parse/node");
const { APP_ID, JAVASCRIPT_KEY } = require("./keys.js");

const [url, idempotencyKey, amount, readerRole] = process.argv.slice(2);

async function main() {
  Parse.initialize(APP_ID, JAVASCRIPT_KEY);
  Parse.serverURL = url;
  const user = await Parse.User.logIn("alice", "secret").catch(() => Parse.User.signUp("alice", "secret"));

  const payment = new Parse.Object("Payment", { idempotencyKey, amount: Number(amount) });
  if (readerRole) {
    payment.setACL(new Parse.ACL({ [`role:${readerRole}`]: { read: true } }));
  }

  try {
    await payment.save(null, { sessionToken: user.getSessionToken() });
    console.log("paid");
  } catch (error) {
    console.log(`error: ${error.message}`);
  }
}

main();
