// What the console's scenarios share. A script of scenarios takes the arguments
// SCENARIO URL TOKEN SCREENSHOT_DIR ARGUMENT.

/* global createImageBitmap, document, getComputedStyle, OffscreenCanvas, requestAnimationFrame, scrollY */

const assert = require("node:assert/strict");
const axe = require("axe-core");
const { launch } = require("./browser.js");

const [scenario, url, token, screenshotDir, argument] = process.argv.slice(2);

const DESKTOP = { width: 1240, height: 720 };
const PHONE = { width: 390, height: 664 };
/** The toolbar takes three lines at this width. */
const NARROW = { width: 600, height: 600 };
/** A window of 1280 by 720 pixels at 200% zoom. */
const ZOOMED = { width: 640, height: 360 };

/** Events that fail any scenario. */
const violations = [];

async function open(browser, options = {}) {
  const page = await browser.newPage({ viewport: DESKTOP, locale: "en-US", ...options });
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
const listedReferences = (page) => page.locator("#rows .lead").allTextContents();
const screenshot = (page, name) => page.screenshot({ path: `${screenshotDir}/${name}.png`, caret: "initial" });

/** Returns the mark and the kind of each finding above the chart. */
const urgentFindings = (page) =>
  page.locator("#urgent .finding").evaluateAll((nodes) => nodes.map((node) => `${node.textContent[0]} ${node.dataset.key}`));

/** Returns the name and the mark of each party. */
const parties = (page) => page.locator(".party h2").allTextContents();

/** Returns the distinct values of a CSS property among the nodes of `locator`, which must have one. */
async function styles(locator, property) {
  await locator.first().waitFor();
  const values = await locator.evaluateAll((nodes, name) => nodes.map((node) => getComputedStyle(node)[name]), property);
  return [...new Set(values)];
}

/** Returns the color of a route's bar, after asserting that the chart has it for `answerClass` too. */
async function colorOf(page, label, answerClass) {
  const inChart = await styles(page.locator(`.timeline .${answerClass}`), "fill");
  assert.deepEqual(await styles(page.locator(".total", { hasText: label }).locator("rect"), "fill"), inChart);
  return inChart[0];
}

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

const chooseView = (page, name) => page.getByRole("group").getByRole("link", { name }).click();

/** Returns the text of the cells in the only row, from the reference to the API's status. */
async function onlyRow(page) {
  assert.equal(await page.locator("#rows tr").count(), 1);
  const [, ...cells] = await page.locator("#rows td").allInnerTexts();
  return cells.slice(0, 4).map((text) => text.trim());
}

/** Returns an array to which each later request for a list of records is added. */
function recordListings(page) {
  const listings = [];
  page.on("request", (request) => request.url().includes("/records?") && listings.push(request.url()));
  return listings;
}

async function scanFor(page, text) {
  await page.getByLabel("Search").fill(text);
  await button(page, "Search").click();
  await waitForText(page, "The search has finished.");
}

async function openQueue(browser, count, options) {
  const page = await open(browser, options);
  await signIn(page);
  await goTo(page, "Records");
  await waitForText(page, `0 of ${count} record`);
  return page;
}

/** Selects all listed records and fills in the confirmation dialog without submitting it. */
async function prepareVerdict(page, verdict) {
  await page.getByLabel("Select all").check();
  await button(page, `Mark as ${verdict}`).click();
  await page.getByLabel("Reason").fill("checked the ledger");
}

const CLIPBOARD = { permissions: ["clipboard-read", "clipboard-write"] };

/** Pastes `lines` at the end of the search box, and types nothing. */
async function pasteColumn(page, lines) {
  await page.evaluate((text) => navigator.clipboard.writeText(text), lines.join("\n"));
  await page.getByLabel("Search").press("End");
  await press(page, "Control+V");
}

/** Drops `text` on the search box, as if it had been dragged from another window. */
async function dropText(page, text) {
  const { x, y } = await page.getByLabel("Search").boundingBox();
  const data = { items: [{ mimeType: "text/plain", data: text }], dragOperationsMask: 1 };
  const session = await page.context().newCDPSession(page);
  for (const type of ["dragEnter", "dragOver", "drop"]) {
    await session.send("Input.dispatchDragEvent", { type, x: x + 100, y: y + 10, data });
  }
}

/** Delays the requests that match `pattern` until the returned function is called. */
async function holdRequests(page, pattern) {
  let resume;
  const resumed = new Promise((done) => (resume = done));
  await page.route(pattern, (route) => resumed.then(() => route.continue()));
  return resume;
}

/** Returns the route of the verdict with this `number`, starting at 1, once it has been sent. */
function holdVerdict(page, number) {
  let count = 0;
  return new Promise((hold) => {
    page.route(/\/resolve$/, (route) => (++count === number ? hold(route) : route.continue()));
  });
}

/** Resolves or releases the record whose row has `reference`, as another operator would. */
async function changeRecord(page, reference, action, members) {
  const link = await rowOf(page, reference).getByTitle("Show details").getAttribute("href");
  const address = new URL(`/records/${link.split("/").at(-1)}/${action}`, url);

  const headers = { Authorization: `Bearer ${token}` };
  const body = JSON.stringify({ reason: "a test", ...members });
  assert.equal((await fetch(address, { method: "POST", headers, body })).status, 200);
}

const release = (page, reference) => changeRecord(page, reference, "release");

async function expectNoAction(page) {
  assert.equal(await page.getByRole("checkbox").count(), 0);
  assert.equal(await page.getByRole("button", { name: "Mark as" }).count(), 0);
}

/** Lists all `count` records of a view. */
async function listView(page, view, count) {
  await goTo(page, "Records");
  await chooseView(page, view);
  await page.locator("#views [aria-current=true]", { hasText: view }).waitFor();
  await page.getByLabel("Search").press("Enter");
  await page.locator("#rows tr").nth(count - 1).waitFor();
}

const focused = (page) => page.locator(":focus");
const expectFocus = (locator) => locator.and(focused(locator.page())).waitFor();

/** Asserts that the top and the bottom of `locator` are in the window, and that nothing covers them. */
async function expectInView(locator) {
  await locator.waitFor();
  const isInView = await locator.evaluate((node) => {
    const { left, width, top, bottom } = node.getBoundingClientRect();
    return [top + 2, bottom - 2].every((y) => node.contains(document.elementFromPoint(left + width / 2, y)));
  });
  assert.ok(isInView, `${locator} is out of sight in ${JSON.stringify(locator.page().viewportSize())}`);
}

/** Presses Space, and asserts that `locator` is in view once any scrolling has had time to begin. */
async function pressSpaceAndExpectInView(locator) {
  const page = locator.page();
  const before = await page.evaluate(() => scrollY);
  await press(page, "Space");
  await page.evaluate(async () => {
    for (let frame = 0; frame < 10; frame++) await new Promise(requestAnimationFrame);
  });

  assert.equal(await page.evaluate(() => scrollY), before);
  await expectInView(locator);
}

const scrollToRow = (page, number) =>
  page.locator(`#rows tr:nth-child(${number})`).evaluate((row) => row.scrollIntoView({ block: "center" }));

const rowOf = (page, reference) => page.locator("#rows tr", { has: page.getByText(reference, { exact: true }) });
const checkboxOf = (page, reference) => page.getByLabel(`Select ${reference}`, { exact: true });

/** Selects the rows of `references`, and opens the confirmation. */
async function chooseInToolbar(page, verdict, ...references) {
  for (const reference of references) await checkboxOf(page, reference).check();
  await button(page, `Mark as ${verdict}`).click();
}

async function chooseInDetails(page, verdict, reference) {
  await rowOf(page, reference).getByTitle("Show details").click();
  await page.locator("#details").getByRole("button", { name: `Mark as ${verdict}` }).click();
}

async function submitVerdict(page) {
  await page.getByLabel("Reason").fill("checked the ledger");
  await press(page, "Enter");
}

/** Submits the confirmation, and waits for its end. */
async function confirmVerdict(page) {
  await submitVerdict(page);
  await page.locator("#resolve").waitFor({ state: "hidden" });
}

const expectNoSelection = async (page) => assert.equal(await page.locator("#records-table :checked").count(), 0);

/** Returns the `[red, green, blue]` of each pixel on the vertical line through the middle of `locator`. */
async function pixelsDown(locator) {
  const { x, y, width, height } = await locator.boundingBox();
  const png = await locator.page().screenshot({ clip: { x: x + width / 2, y, width: 1, height }, caret: "initial" });

  return locator.page().evaluate(async (bytes) => {
    const image = await createImageBitmap(new Blob([new Uint8Array(bytes)]));
    const canvas = new OffscreenCanvas(1, image.height).getContext("2d");
    canvas.drawImage(image, 0, 0);
    return Array.from({ length: image.height }, (_, row) => [...canvas.getImageData(0, row, 1, 1).data.slice(0, 3)]);
  }, [...png]);
}

/** Asserts that axe finds no violation of WCAG 2.2 AA, in light and in dark. */
async function expectAccessible(page) {
  const tags = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"];
  const options = { runOnly: tags, rules: { "empty-table-header": { enabled: true } } };
  await page.evaluate(axe.source);

  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    const results = await page.evaluate((options) => axe.run(options), options);
    const found = results.violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}`));
    assert.deepEqual(found, [], `${await page.title()}, ${colorScheme}:\n${found.join("\n")}`);
  }
}

/** Returns the computed `property` of a node, or of one of its pseudo-elements. */
const style = (locator, property, pseudo) =>
  locator.evaluate((node, [property, pseudo]) => getComputedStyle(node, pseudo)[property], [property, pseudo]);

/** Returns the relative luminance, as WCAG defines it, of a color in the form `rgb(r, g, b)`. */
function luminance(color) {
  const channels = color.match(/^rgb\((\d+), (\d+), (\d+)\)$/).slice(1);
  const [red, green, blue] = channels
    .map((channel) => channel / 255)
    .map((value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4));
  return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
}

function expectContrast(first, second, minimum) {
  const [darker, lighter] = [first, second].map(luminance).sort((a, b) => a - b);
  const ratio = (lighter + 0.05) / (darker + 0.05);
  assert.ok(ratio >= minimum, `${first} on ${second} has a contrast of ${ratio.toFixed(2)}`);
}

/** Runs the one of `scenarios` that the command line names. */
async function run(scenarios) {
  const browser = await launch();
  try {
    await scenarios[scenario](browser);
  } finally {
    await browser.close();
    assert.deepEqual(violations, []);
  }
}

module.exports = {
  CLIPBOARD,
  DESKTOP,
  NARROW,
  PHONE,
  ZOOMED,
  argument,
  button,
  changeRecord,
  checkboxOf,
  chooseInDetails,
  chooseInToolbar,
  chooseView,
  colorOf,
  confirmVerdict,
  dropText,
  expectAccessible,
  expectContrast,
  expectFocus,
  expectInView,
  expectNoAction,
  expectNoSelection,
  expectToFitPhone,
  focused,
  goTo,
  holdRequests,
  holdVerdict,
  listView,
  listedReferences,
  onlyRow,
  open,
  openQueue,
  parties,
  pasteColumn,
  pixelsDown,
  prepareVerdict,
  press,
  pressSpaceAndExpectInView,
  recordListings,
  release,
  rowOf,
  run,
  scanFor,
  screenshot,
  screenshotDir,
  scrollToRow,
  signIn,
  style,
  styles,
  submitVerdict,
  token,
  urgentFindings,
  url,
  violations,
  waitForText,
};
