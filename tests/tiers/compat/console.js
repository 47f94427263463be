// The browser side of console.rs. Usage: node console.js SCENARIO URL TOKEN SCREENSHOT_DIR ARGUMENT

const assert = require("node:assert/strict");
const { launch } = require("./browser.js");

const [scenario, url, token, screenshotDir, argument] = process.argv.slice(2);

/** Events that fail any scenario. */
const violations = [];

async function open(browser, options = {}) {
  const page = await browser.newPage({ viewport: { width: 1240, height: 720 }, locale: "en-US", ...options });
  page.on("pageerror", (error) => violations.push(error.stack));
  page.on("dialog", (dialog) => violations.push(`a script opened ${dialog.type()}`));
  page.on("console", (message) => /Content Security Policy/.test(message.text()) && violations.push(message.text()));
  page.on("request", (request) => {
    const isExternal = new URL(request.url()).origin !== new URL(url).origin;
    if (isExternal || (request.url() + page.url()).includes(token)) violations.push(`requested ${request.url()}`);
  });
  await page.goto(url);
  return page;
}

const button = (page, name) => page.getByRole("button", { name, exact: true });
const waitForText = (page, text) => page.getByText(text).filter({ visible: true }).first().waitFor();
const listedReferences = (page) => page.locator("#queue-rows bdi").allTextContents();
const screenshot = (page, name) => page.screenshot({ path: `${screenshotDir}/${name}.png`, caret: "initial" });

const waitForFigure = (page, id, text) => page.locator(`#${id}`).getByText(text, { exact: true }).waitFor();

/** Makes the window as narrow as a phone, and asserts that nothing in it scrolls sideways. */
async function expectToFitPhone(page) {
  await page.setViewportSize({ width: 390, height: 720 });
  const overflowing = await page
    .locator("html, .card")
    .evaluateAll((nodes) => nodes.filter((node) => node.scrollWidth > node.clientWidth).map((node) => node.textContent));
  assert.deepEqual(overflowing, []);
}

async function press(page, ...keys) {
  for (const key of keys) await page.keyboard.press(key);
}

async function signIn(page, value = token) {
  await page.getByLabel("Admin token").fill(value);
  await press(page, "Enter");
}

const goTo = (page, name) => page.getByRole("navigation").getByRole("link", { name }).click();

async function openQueue(browser, count, options) {
  const page = await open(browser, options);
  await signIn(page);
  await goTo(page, "Unknown outcomes");
  await waitForText(page, `0 of ${count} record`);
  return page;
}

/** Selects all listed records and fills in the confirmation dialog without submitting it. */
async function prepareVerdict(page, verdict) {
  await page.getByLabel("Select all").check();
  await button(page, `Mark as ${verdict}`).click();
  await page.getByLabel("Reason").fill("checked the ledger");
}

const scenarios = {
  async bulk(browser) {
    const page = await openQueue(browser, 50, { permissions: ["clipboard-read", "clipboard-write"] });
    const orders = Array.from({ length: 50 }, (_, index) => `order-${index + 1}`);
    assert.deepEqual((await listedReferences(page)).sort(), orders.sort());
    await page.getByLabel("Search").fill("ORDER-5");
    await waitForText(page, "0 of 2 records");

    await page.getByLabel("Search").clear();
    // The last line is one reference, and must not select `order-2`.
    await page.evaluate((text) => navigator.clipboard.writeText(text), `${argument}\norder-99\nx",order-2\n`);
    await press(page, "Control+V");
    await waitForText(page, 'No unknown record matches order-99, x",order-2.');
    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");
    await waitForText(page, "They will get status 201");
    await screenshot(page, "confirm");
    await button(page, "Mark 25 records as executed").click();
    await waitForText(page, "Marked 25 records as executed.");

    await page.getByLabel("Search").clear();
    await prepareVerdict(page, "not executed");
    await waitForText(page, "it will run twice");
    const confirm = button(page, "Mark 25 records as not executed");
    const colors = await confirm.evaluate((node) => [getComputedStyle(node).color, getComputedStyle(node).backgroundColor]);
    assert.notEqual(...colors, "the button's text is invisible");
    await confirm.click();
    await waitForText(page, "There are no unknown outcomes.");
    await screenshot(page, "empty");
  },

  async states(browser) {
    const page = await open(browser);
    await signIn(page, "wrong");
    await waitForText(page, "The admin token is incorrect.");
    assert.equal(await page.getByRole("navigation").count(), 0);
    await screenshot(page, "wrong-token");
    await signIn(page);
    await waitForText(page, "No problems found");
    await waitForFigure(page, "health", "Ready");
    assert.equal(await page.locator(".total").count(), 0);
    await screenshot(page, "idle");
    assert.deepEqual(await page.context().storageState(), { cookies: [], origins: [] });

    let resume;
    const resumed = new Promise((done) => (resume = done));
    await page.route(/\/records\?/, (route) => resumed.then(() => route.continue()));
    await goTo(page, "Unknown outcomes");
    await page.getByRole("status").getByText("Loading…").waitFor();
    resume();
    await waitForText(page, "There are no unknown outcomes.");

    const redisPid = Number(argument);
    process.kill(redisPid, "SIGKILL");
    await button(page, "Refresh").click();
    await waitForText(page, "Cannot list the records");
    await goTo(page, "Overview");
    await page.reload();
    await waitForText(page, "Not ready");
    await waitForText(page, "Problem: new keys are refused (store: ");
    await screenshot(page, "store-down");

    await button(page, "Sign out").click();
    await page.getByLabel("Admin token").waitFor();
    assert.equal(await page.evaluate(() => sessionStorage.length), 0);
  },

  async markup(browser) {
    const page = await openQueue(browser, 1, { colorScheme: "dark" });
    assert.deepEqual(await listedReferences(page), [argument]);
    // Search box, Refresh, select all, first row, its record ID.
    await press(page, "/", "Tab", "Tab", "ArrowDown", "Tab", "Enter");
    await waitForText(page, "request-7");
    await screenshot(page, "details");
    await press(page, "Tab", "Enter");
    await waitForText(page, "Mark 1 record as executed?");
    assert.equal(await page.locator("body script, img[onerror]").count(), 0);
    assert.ok(!(await page.content()).includes("stored-body"));
    // The first Enter has no effect, because the reason is missing.
    await press(page, "Enter", ..."booked", "Tab", ..."201", "Tab", ...'{"id":7}', "Tab", "Tab", "Enter");
    await waitForText(page, "Marked 1 record as executed.");
  },

  async twoOperators(browser) {
    const [first, second] = [await openQueue(browser, 1), await openQueue(browser, 1)];
    await prepareVerdict(first, "executed");
    await prepareVerdict(second, "not executed");
    await press(first, "Enter");
    await waitForText(first, "Marked 1 record as executed.");
    await press(second, "Enter");
    await waitForText(second, "order-1: Your verdict was not applied");
    await waitForText(second, "There are no unknown outcomes.");
    await screenshot(second, "conflict");
  },

  async sharedReference(browser) {
    const page = await openQueue(browser, 1);
    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");
    await button(page, "Mark 1 record as executed").click();
    await waitForText(page, "Another caller has a record with the same reference");
    await screenshot(page, "shared-reference");
    await page.getByLabel("Status to replay").fill("202");
    await page.getByLabel("Attach the response anyway").check();
    await button(page, "Mark 1 record as executed").click();
    await waitForText(page, "Marked 1 record as executed.");
  },

  async overview(browser) {
    const send = (path, token, key) => {
      const headers = { Authorization: `Bearer ${token}`, "Idempotency-Key": key, "Content-Type": "application/json" };
      const body = JSON.stringify({ order_id: key });
      return fetch(`http://127.0.0.1:${argument}${path}`, { method: "POST", headers, body });
    };

    const page = await open(browser);
    await signIn(page);
    await waitForText(page, "Unknown1Rejected: outcome-unknown1");
    await page.locator("#findings .warning", { hasText: "1 unknown outcome to resolve" }).waitFor();
    assert.equal(await page.getByText("No problems found").count(), 0);
    assert.equal(await page.locator(".timeline").count(), 0);

    // `lost` was first used with another body.
    for (const key of [..."abcdefgh", ..."abc", "lost", "lost"]) await send("/pay", "a", key);
    await waitForText(page, "Executed8Replayed3Unknown1Rejected: key-reused2Rejected: outcome-unknown1");
    await waitForFigure(page, "replayed", "3");
    await page.locator(".timeline rect.replayed").first().waitFor();
    await waitForText(page, "an operator decides");
    await waitForText(page, "Without a key1Requests without a key had the header x-idempotency-key");
    const titles = await page.locator("#overview-page h3").allTextContents();
    assert.deepEqual(titles, ["create-payment enforce", "create-refund shadow", "All other requests enforce"]);
    await waitForText(page, /^Store: redis · 127\.0\.0\.1:\d+\/0 · namespace oncegate$/);
    assert.ok(!(await page.locator("body").textContent()).includes("_defaults"));

    const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
    const light = await background();
    await page.emulateMedia({ colorScheme: "dark" });
    assert.notEqual(await background(), light);

    await send("/refund", "a", "refund");
    await send("/refund", "a", "refund");
    await page.locator("#findings .error", { hasText: "Problem in create-refund: 1 request repeated" }).waitFor();
    assert.equal(await page.getByText("No problems found").count(), 0);
    await page.screenshot({ path: `${screenshotDir}/overview.png`, fullPage: true, caret: "initial" });

    await expectToFitPhone(page);
    await page.screenshot({ path: `${screenshotDir}/narrow-overview.png`, fullPage: true, caret: "initial" });
  },

  async unreachable(browser) {
    const page = await open(browser);
    await signIn(page);
    await waitForText(page, "the API was unreachable");
    assert.equal(await page.locator("#findings .success").count(), 0);
    await screenshot(page, "api-down");

    await page.route(/\/report$/, (route) => route.abort());
    await waitForFigure(page, "health", "Unreachable");
    assert.equal(await page.getByText("No problems found").count(), 0);
  },

  async demo(browser) {
    const page = await openQueue(browser, 6, { viewport: { width: 1240, height: 520 } });
    for (const order of [1004, 1005, 1007]) await page.getByLabel(`Select order-${order}`).check();
    await screenshot(page, "queue");

    await expectToFitPhone(page);
    await screenshot(page, "narrow");
    await page.getByLabel("Select all").check();
    await waitForText(page, "6 of 6 records");

    // The toolbar stays above the rows that scroll past it.
    await page.getByTitle("Show details").last().scrollIntoViewIfNeeded();
    const isOnTop = await button(page, "Mark as executed").evaluate((node) => {
      const { x, y, width, height } = node.getBoundingClientRect();
      return document.elementFromPoint(x + width / 2, y + height / 2) === node;
    });
    assert.ok(isOnTop);

    await page.getByTitle("Show details").last().click();
    await waitForText(page, "Record details");
    await screenshot(page, "narrow-details");
  },
};

launch().then(async (browser) => {
  try {
    await scenarios[scenario](browser);
  } finally {
    await browser.close();
    assert.deepEqual(violations, []);
  }
});
