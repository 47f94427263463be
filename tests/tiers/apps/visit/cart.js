// Fills the cart and pays, again and again. Prints how often the cart was back afterwards. Usage: node cart.js TRIES

const { Customer, newOrder } = require("./customer");

/** Shadow mode waits this long for its lookup, and promises nothing about a slower one. */
const LOOKUP_WAIT_MS = 1000;

async function main() {
  const alice = new Customer("alice");
  await alice.logIn();
  const hasCart = async () => (await alice.browser.call("GET", "/cart")).length > 0;

  let returned = 0;
  for (let number = 1; number <= Number(process.argv[2]); number++) {
    await alice.browser.call("POST", "/cart", {});
    if (!(await hasCart())) throw new Error("the cart was not filled");

    const started = performance.now();
    const told = await alice.pay(newOrder("cart"));
    const isQuick = performance.now() - started < LOOKUP_WAIT_MS;
    if (told !== `payment ${number}`) throw new Error(told);

    if ((await hasCart()) && isQuick) returned++;
  }
  console.log(returned);
}

main();
