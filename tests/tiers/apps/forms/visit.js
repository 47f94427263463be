// The browser side of ../forms.rs. Usage: node visit.js SCENARIO SHOP SHOP_URL BACKEND_PORT ENTRY_URL.
// It prints a line for each submission or reload, with the order and the page that the customer then sees.
//
// Chromium -> `network` -> ENTRY_URL, which is oncegate or the next relay itself -> `backend` -> SHOP_URL

const { randomUUID } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const { launch } = require("../../compat/browser.js");
const { Relay } = require("./relay.js");
const shops = require("./shops.js");

const [scenario, shopName, shopUrl, backendPort, entryUrl] = process.argv.slice(2);
const shop = shops[shopName];
const network = new Relay(0, entryUrl);
const backend = new Relay(Number(backendPort), shopUrl);

class Customer {
  /** Resolves once the default `key.window` has passed since the last page that answered a form. */
  #windowEnded;

  static async logIn(browser, user) {
    const customer = new Customer();
    customer.context = await browser.newContext({ baseURL: network.url });
    customer.context.setDefaultTimeout(120_000);
    customer.page = await customer.context.newPage();

    await shop.logIn(customer.page, user);
    return customer;
  }

  /** Opens the form, and fills it in for the order `name`. */
  async prepare(name) {
    await shop.open(this.page);
    await this.fill(name);
  }

  async fill(name) {
    // The guide states that an identical order within the window is not made.
    if (shop.ordersAreIdentical) await this.#windowEnded;

    this.order = name;
    await shop.fill(this.page, name);
  }

  /** Sends the form, and runs `meanwhile` while the browser waits for the next page. */
  async submit(meanwhile = async () => {}) {
    // Flask rewrites its cookie even with a font, which must not arrive between two clicks by chance.
    // Playwright's `networkidle` can wait forever on a busy machine.
    await this.page.evaluate(() => document.fonts.ready.then(() => {}));
    await network.idle();

    // Playwright cannot find an element during a navigation, but the mouse stays where it is.
    await this.page.hover(shop.button);
    await this.#navigate(() => Promise.all([meanwhile(), this.#click()]));
  }

  async clickAgain() {
    await this.#changeAnalyticsCookie();
    await Promise.all([shop.blocksSecondClick || network.nextPost(), this.#click()]);
  }

  async reload() {
    await this.#changeAnalyticsCookie();
    await this.#navigate(() => this.page.reload());
  }

  async inAnotherTab(action) {
    const tab = await this.context.newPage();
    await action(tab);
    await tab.close();
  }

  async #click() {
    await this.page.mouse.down();
    await this.page.mouse.up();
  }

  #changeAnalyticsCookie() {
    return this.context.addCookies([{ name: "_ga", value: randomUUID(), url: network.url }]);
  }

  /** Runs `action`, and prints the page to which it leads. */
  async #navigate(action) {
    await Promise.all([this.page.waitForEvent("load"), action()]);
    this.#windowEnded = sleep(11_000);
    console.log(`${this.order}: ${await this.#describePage()}`);
  }

  async #describePage() {
    const url = this.page.url();
    if (url.startsWith("chrome-error:")) return "no connection";

    const { type, text } = await this.page.evaluate(() => ({
      type: document.contentType,
      text: document.body.innerText,
    }));
    if (type !== "text/html") return `${type} ${text}`;

    if (shop.confirmation.test(url)) return text.includes(this.order) ? "confirmed" : "another order confirmed";
    if (text.includes(shop.complaint)) return "invalid";
    if (shop.refusal.test(text)) return "refused";
    // A reload after the crash can get either problem, because any request in between may rewrite the cookie.
    if (/caller-changed|outcome-unknown/.test(text)) return "error page";
    return `${url} ${JSON.stringify(text)}`;
  }
}

async function visit(browser) {
  const alice = await Customer.logIn(browser, "alice");
  const bob = await Customer.logIn(browser, "bob");

  // The other steps run while this order's window passes, which the optional step makes a minute.
  await alice.prepare("bought again");
  await alice.submit();
  const windowEnded = sleep(61_000);

  alice.order = "typo";
  await shop.open(alice.page);
  await shop.mistype(alice.page);
  await alice.submit();
  await alice.fill("typo");
  await alice.submit();

  await alice.prepare("double click");
  await alice.submit(async () => {
    const respond = await backend.hold("POST");
    await alice.clickAgain();
    await sleep(15_000);
    respond();
  });

  // The redirect has arrived, so this click sends any cookie that the redirect has rewritten.
  await alice.prepare("late click");
  await alice.submit(async () => {
    const respond = await backend.hold("GET");
    await alice.clickAgain();
    respond();
  });

  await alice.prepare("lost response");
  await loseResponse(alice);
  await alice.reload();

  await alice.prepare("late reload");
  await loseResponse(alice);
  await sleep(20_000);
  await alice.reload();

  await alice.prepare("lost, other tab");
  await loseResponse(alice);
  // Flask's cookie contains the time in seconds, so the other tab changes it only after one has passed.
  await sleep(1000);
  await alice.inAnotherTab((tab) => tab.goto(shop.otherPage));
  await alice.reload();

  await alice.prepare("two customers");
  await bob.prepare("two customers");
  await alice.submit();
  await bob.submit();

  await alice.page.goBack();
  await alice.fill("after Back");
  await alice.submit();

  // This may block Bob's identical forms, but must not block Alice's.
  await bob.prepare("crash");
  await crash(bob);
  await bob.reload();

  await windowEnded;
  await alice.prepare("bought again");
  await alice.submit();

  await alice.prepare("logged out");
  await alice.inAnotherTab(shop.logOut);
  await alice.submit();
}

/** Sends the form, and loses the responses until Chromium stops resending it. */
async function loseResponse(customer) {
  network.losesResponses = true;
  await customer.submit();
  network.losesResponses = false;
}

/** Sends the form, and restarts the shop between its saving the order and answering. */
async function crash(customer) {
  await customer.submit(async () => {
    await backend.hold("POST");
    backend.stop();
  });
  await backend.start();
}

/** Orders another basket 15 s after the first. */
async function anotherBasket(browser) {
  const alice = await Customer.logIn(browser, "alice");
  await alice.prepare("first basket");
  await alice.submit();

  await Promise.all([sleep(15_000), alice.prepare("second basket")]);
  await alice.submit();
}

/** Meets a crash and reloads. Then orders another basket, once the `retention` that ../forms.rs sets has ended. */
async function basketAfterCrash(browser) {
  const alice = await Customer.logIn(browser, "alice");
  await alice.prepare("first basket");
  await crash(alice);
  const retentionEnded = sleep(31_000);
  await alice.reload();

  await Promise.all([retentionEnded, alice.prepare("second basket")]);
  await alice.submit();
}

/** Orders from Oscar, prepares a second order in another tab, goes Back in the first tab, and sends its form again. */
async function back(browser) {
  const alice = await Customer.logIn(browser, "alice");
  await alice.prepare("first basket");
  // A POST removes its own URL from the cache, and Back would then fetch a new token. This page has another URL.
  await alice.page.goto("/checkout/preview/?from=bank");
  await alice.submit();

  alice.order = "second basket";
  await alice.inAnotherTab(async (tab) => {
    await shop.open(tab);
    await shop.fill(tab, alice.order);
  });
  await alice.page.goBack();
  await alice.submit();
}

(async () => {
  await backend.start();
  await network.start();

  const browser = await launch();
  try {
    await { visit, anotherBasket, basketAfterCrash, back }[scenario](browser);
  } finally {
    await browser.close();
  }
  process.exit();
})();
