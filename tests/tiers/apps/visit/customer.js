// A customer who pays with the functions that the client guide prints.

const { randomUUID, webcrypto } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { isDeepStrictEqual } = require("node:util");
const { Browser } = require("./browser");

/** How each shop's page logs in and out. Without `renew`, a new credential takes a new login. */
const SHOPS = {
  django: {
    async logIn(browser, user) {
      const { access, refresh } = await browser.call("POST", "/api/token/", user);
      Object.assign(browser, { refresh, headers: { Authorization: `Bearer ${access}` } });
    },
    async renew(browser) {
      const { access } = await browser.call("POST", "/api/token/refresh/", { refresh: browser.refresh });
      browser.headers = { Authorization: `Bearer ${access}` };
    },
    logOut: (browser) => (browser.headers = {}),
  },
  express: {
    logIn: (browser, user) => browser.call("POST", "/login", user),
    logOut: (browser) => browser.call("POST", "/logout", {}),
  },
  flask: {
    logIn: (browser, user) => browser.call("POST", "/login", user),
    logOut: (browser) => browser.call("POST", "/logout", {}),
  },
  rails: {
    async loadPage(browser) {
      browser.headers = { "X-CSRF-Token": (await browser.call("GET", "/")).csrf_token };
    },
    logIn: (browser, user) => browser.call("POST", "/users/sign_in", { user }),
    logOut: (browser) => browser.call("DELETE", "/users/sign_out"),
  },
  laravel: {
    async loadPage(browser) {
      await browser.call("GET", "/login");
      browser.headers = { "X-XSRF-TOKEN": decodeURIComponent(browser.cookies.get("XSRF-TOKEN")) };
    },
    logIn: (browser, user) => browser.call("POST", "/login", user),
    logOut: (browser) => browser.call("POST", "/logout", {}),
  },
};

const { SHOP, SHOP_DIR, SHOP_URL, CLIENT_GUIDE } = process.env;
const shop = SHOPS[SHOP];

/** The shops make no payment if they refuse the postcode or the card. */
const refusedField = (error) => JSON.stringify(error).match(/postcode|declined/)?.[0];

class Customer {
  browser = new Browser(SHOP_URL);

  /** The guide's function, without the delays between attempts. */
  #submitOrder = new Function("fetch", "setTimeout", "crypto", `${CLIENT_GUIDE}; return submitOrder`)(
    (path, options) => this.browser.fetch(path, options),
    (resolve) => resolve(),
    webcrypto,
  );

  constructor(username) {
    this.username = username;
  }

  async logIn() {
    await shop.loadPage?.(this.browser);
    await shop.logIn(this.browser, { username: this.username, password: "password" });
    await shop.loadPage?.(this.browser);
  }

  async logOut() {
    await shop.logOut(this.browser);
    await shop.loadPage?.(this.browser);
  }

  async renewCredential() {
    const credential = () => this.browser.headers.Authorization ?? [...this.browser.cookies].join();
    const old = credential();

    if (shop.renew) {
      await shop.renew(this.browser);
    } else {
      await this.logOut();
      await this.logIn();
    }
    if (credential() === old) throw new Error("the credential has not changed");
  }

  /** Submits the form of `order`, with any `edits`, and returns what the page then tells the customer. */
  async pay(order, edits) {
    const form = { order_id: order.id, postcode: "10115", card: "good", ...edits };
    const options = { load: () => order, save: (changed) => Object.assign(order, changed), hadNoEffect: refusedField };

    let response, answered;
    try {
      ({ response, answered } = await this.#submitOrder("/api/payments", null, form, options));
    } catch (error) {
      return error.message.split(";")[0];
    }

    const status = response.headers.get("Idempotency-Status");
    const details = [status, !isDeepStrictEqual(answered, form) && "for the earlier form"].filter(Boolean);
    return [await describeResult(response), ...details].join(", ");
  }

  /** Like `pay`, but the connection fails after the shop has answered, and stays down for all retries. */
  async payAndGoOffline(order, edits) {
    this.browser.loseNextResponse(() => (this.browser.isOffline = true));
    const told = await this.pay(order, edits);
    this.browser.isOffline = false;
    return told;
  }
}

/** Names a payment by its line in the shop's own records. */
async function describeResult(response) {
  const text = await response.text();
  if (response.status === 401) return "please log in";
  if (!response.ok) return refusedField(text) ? `refused: ${refusedField(text)}` : `${response.status} ${text}`;

  const payments = readFileSync(`${SHOP_DIR}/payments`, "utf8").split("\n");
  return `payment ${payments.findIndex((line) => line.includes(JSON.parse(text).id)) + 1}`;
}

const newOrder = (id, key = randomUUID()) => ({ id, key, sent: [] });

module.exports = { Customer, newOrder };
