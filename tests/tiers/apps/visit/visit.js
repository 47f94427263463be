// One customer's visit. Prints what the customer was told, and every response, as JSON.

const { Customer, newOrder } = require("./customer");

const [alice, bob] = [new Customer("alice"), new Customer("bob")];

/** Each step gets a new order with the step's name, and returns what the customer was told. */
const STEPS = {
  typo: async (order) => [await alice.pay(order, { postcode: "1011" }), await alice.pay(order)],

  "declined card": async (order) => [await alice.pay(order, { card: "declined" }), await alice.pay(order)],

  async "lost, then renewed"(order) {
    const first = await alice.payAndGoOffline(order);
    await alice.renewCredential();
    return [first, await alice.pay(order)];
  },

  "double click": async (order) => (await Promise.all([alice.pay(order), alice.pay(order)])).sort(byNumber),

  async "logged out"(order) {
    await alice.logOut();
    const first = await alice.pay(order);
    await alice.logIn();
    return [first, await alice.pay(order)];
  },

  async "lost, then 401"(order) {
    alice.browser.loseNextResponse(() => alice.logOut());
    const first = await alice.pay(order);
    const lastAttempt = alice.browser.responses.at(-1).split(" | ")[0];
    await alice.logIn();
    return [`${first} after ${lastAttempt}`, await alice.pay(order)];
  },

  "lost, then edited": async (order) => [
    await alice.payAndGoOffline(order),
    await alice.pay(order, { postcode: "10117" }),
  ],

  async "lost decline, then edited"(order) {
    const told = [await alice.payAndGoOffline(order, { card: "declined" }), await alice.pay(order)];
    if (told[1].startsWith("refused")) told.push(await alice.pay(order));
    return told;
  },

  async "same key"(order) {
    await bob.logIn();
    return [await alice.pay(order), await bob.pay(newOrder(order.id, order.key))];
  },
};

const byNumber = (a, b) => a.localeCompare(b, "en", { numeric: true });

async function main() {
  await alice.logIn();

  const told = [];
  for (const [name, step] of Object.entries(STEPS)) {
    told.push(`${name}: ${(await step(newOrder(name))).join("; ")}`);
  }

  console.log(JSON.stringify({ told, responses: [...alice.browser.responses, ...bob.browser.responses] }));
}

main();
