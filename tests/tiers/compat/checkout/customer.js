// A customer orders from django_shop.py in Chromium. See ../checkout.rs and ../outages.rs.
//
// Usage: node customer.js CHECKOUT_URL. Each scenario lists the headings of the pages that the customer saw.

const readline = require("node:readline/promises");
const { launch } = require("../browser");

const checkout = process.argv[2];
const test = readline.createInterface({ input: process.stdin, output: process.stdout });

/** Returns the heading of the page to which `navigate` leads. */
async function heading(page, navigate) {
  await Promise.all([page.waitForEvent("load"), navigate()]);
  return page.url().startsWith("chrome-error:") ? "no connection" : page.textContent("h1");
}

async function submit(page, value) {
  await page.fill("input:not([type=hidden])", value);
  return heading(page, () => page.click("button"));
}

async function logIn(page) {
  await page.goto(new URL("/login", checkout).href);
  await submit(page, "password");
}

/** The customer reloads after the outage, unless the order was confirmed. */
async function duringOutage(page, server) {
  await test.question(`stop ${server}\n`);
  const first = await submit(page, "good");
  await test.question(`start ${server}\n`);

  return first.startsWith("Order") ? [first] : [first, await heading(page, () => page.reload())];
}

/** Each scenario starts at the checkout, in a new browser that is logged in. */
const SCENARIOS = {
  success: async (page) => [await submit(page, "good")],

  decline: async (page) => [await submit(page, "declined"), await submit(page, "good")],

  async "expired credential"(page) {
    await page.context().clearCookies({ name: "sessionid" });
    return [await submit(page, "good"), await submit(page, "password"), await submit(page, "good")];
  },

  async guest(page) {
    await page.context().clearCookies();
    await page.goto(checkout);
    return [await submit(page, "good")];
  },

  read: async (page) => [await heading(page, () => page.goto(new URL("/orders/1", checkout).href))],

  "API outage": (page) => duringOutage(page, "API"),

  "store outage": (page) => duringOutage(page, "store"),

  // The first response opens in a new tab, so that the form stays on the page.
  async "form sent twice"(page) {
    await page.fill("[name=card]", "good");
    await page.$eval("form", (form) => (form.target = "_blank"));
    const [tab] = await Promise.all([page.waitForEvent("popup"), page.click("button")]);
    const first = await tab.textContent("h1");

    await page.$eval("form", (form) => (form.target = ""));
    return [first, await submit(page, "good")];
  },
};

async function main() {
  const browser = await launch();
  const seen = {};
  try {
    for (const [name, scenario] of Object.entries(SCENARIOS)) {
      const page = await browser.newPage();
      await logIn(page);
      seen[name] = await scenario(page);
      await page.close();
    }
  } finally {
    await browser.close();
    test.close();
  }
  console.log(JSON.stringify(seen));
}

main();
