// Runs the documented `submitOrder` in two tabs, whose clicks, requests and responses happen in a random order.

const { setImmediate } = require("node:timers/promises");

const CARDS = ["declined", "declined", "mistyped", "valid"];
const CLICKS = 6;

/** Returns a repeatable source of integers below `limit` (the Park-Miller generator). */
function seededRandom(state) {
  return (limit) => (state = (state * 48271) % 2147483647) % limit;
}

class Checkout {
  payments = 0;
  faults = new Set();

  /** The clicks and deliveries that have not happened yet. */
  #events = [];
  #runningClicks = 0;
  #isLossy = true;

  /** With `usesCopies`, a tab reads its own copy of the order, which the guide forbids. */
  constructor({ url, recipe, usesCopies }, key, random) {
    Object.assign(this, { url, recipe, usesCopies, random });
    this.stored = { key, sent: [] };
    this.copies = [this.stored, this.stored];
  }

  async run() {
    for (let click = 0; click < CLICKS; click++) {
      const form = { card: CARDS[this.random(CARDS.length)], edit: this.random(2) };
      this.#events.push(() => void this.#click(click % 2, form));
    }
    await this.#runEvents();

    // The customer reloads and pays. The first click may only get an earlier refusal.
    this.#isLossy = false;
    this.copies[0] = this.stored;
    let status;
    for (let click = 0; click < 2; click++) {
      [status] = await Promise.all([this.#click(0, { card: "valid" }), this.#runEvents()]);
    }

    if (status !== 201) this.faults.add("stuck");
    if (this.payments > 1) this.faults.add("paid twice");
  }

  async #runEvents() {
    while (this.#events.length > 0 || this.#runningClicks > 0) {
      const [event] = this.#events.splice(this.random(this.#events.length || 1), 1);
      await event?.();
      await setImmediate();
    }
  }

  async #click(tab, form) {
    // A closed tab makes no further attempt.
    const retryOrClose = (resolve) => {
      if (this.random(2) === 0) throw new Error("outcome unknown");
      resolve();
    };
    const submitOrder = new Function("setTimeout", "fetch", `${this.recipe}; return submitOrder`)(
      retryOrClose,
      (...request) => this.#fetch(request),
    );
    const shop = {
      load: () => structuredClone(this.usesCopies ? this.copies[tab] : this.stored),
      save: (order) => (this.stored = this.copies[tab] = structuredClone(order)),
      hadNoEffect: () => true,
    };

    this.#runningClicks++;
    try {
      const { response } = await submitOrder(`${this.url}/payments`, "alice", form, shop);
      if (!response.ok && this.payments > 0) this.faults.add("refused although paid");
      return response.status;
    } catch (error) {
      if (!error.message.startsWith("outcome unknown")) throw error;
    } finally {
      this.#runningClicks--;
    }
  }

  #fetch(request) {
    return new Promise((resolve, reject) => {
      this.#events.push(async () => {
        const response = await fetch(...request);
        const buffered = new Response(await response.text(), response);
        if (response.ok && response.headers.get("Idempotency-Status") === "executed") this.payments++;

        const isLost = this.#isLossy && this.random(4) === 0;
        this.#events.push(() => (isLost ? reject(new TypeError("fetch failed")) : resolve(buffered)));
      });
    });
  }
}

/** Runs `call.orders` checkouts, and returns the kinds of fault that occurred. */
module.exports = async function twoTabs(call) {
  const random = seededRandom(1);
  const faults = new Set();

  for (let order = 0; order < call.orders; order++) {
    const checkout = new Checkout(call, `order-${order}`, random);
    await checkout.run();
    checkout.faults.forEach((fault) => faults.add(fault));
  }
  return [...faults].sort().join(", ") || "no fault";
};
