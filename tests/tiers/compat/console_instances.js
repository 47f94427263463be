// The browser side of console_instances.rs.

const assert = require("node:assert/strict");
const {
  argument,
  expectAccessible,
  expectToFitPhone,
  open,
  openQueue,
  parties,
  prepareVerdict,
  run,
  screenshot,
  signIn,
  token,
  urgentFindings,
  waitForText,
} = require("./console_helpers.js");

const rows = (page) => page.locator("#instances li");

async function openOverview(browser, count) {
  const page = await open(browser, { viewport: { width: 1240, height: 1100 } });
  await signIn(page);
  await page.getByRole("heading", { name: `${count} instances` }).waitFor();
  return page;
}

run({
  async twoInstances(browser) {
    const [ownAddress, otherAddress, otherAdmin] = argument.split(" ");
    const page = await openOverview(browser, 2);

    const [own, other] = await rows(page).allInnerTexts();
    assert.match(own, new RegExp(` at ${ownAddress}\\s+oncegate \\S+, this instance$`));
    assert.match(other, new RegExp(` at ${otherAddress}\\s+oncegate \\S+, updated \\d+ s ago\\s+Errors: reload-failed$`));

    // This instance has had no request, so all counts are those of the other.
    await waitForText(page, "no request had a key");
    await page.locator("#instances").getByText("Enforcing pay would have refused 2 of 5").waitFor();
    assert.equal(await page.locator("#routes-title").innerText(), "Routes since each instance started");
    assert.equal(await page.locator(".total", { hasText: "Would have been executed" }).locator("strong").innerText(), "3");

    // The difference becomes an error after a minute, which a busy machine may take.
    const findings = await urgentFindings(page);
    assert.deepEqual(findings.map((text) => text.slice(2)).sort(), ["instances-differ", "other-instance"]);
    await waitForText(page, new RegExp(`refund enforces on \\S+ at ${otherAddress}, but not on \\S+ at ${ownAddress}`));
    assert.deepEqual((await parties(page))[1], "oncegate✕");
    await screenshot(page, "two-instances");
    await expectAccessible(page);
    await expectToFitPhone(page);

    const headers = { Authorization: `Bearer ${token}` };
    assert.equal((await fetch(`http://${otherAdmin}/drain`, { method: "POST", headers })).status, 202);
    await page.locator("#instances").waitFor({ state: "hidden" });
    await waitForText(page, "since this instance started");
    assert.deepEqual(await urgentFindings(page), []);
  },

  async duplicates(browser) {
    const admin = await openOverview(browser, 2);
    await waitForText(admin, "oncegate keys duplicates lists them");
    await admin.getByRole("link", { name: "Review the duplicates" }).click();
    await waitForText(admin, "count each order in your backend before you refund it");

    const page = await open(browser, { viewport: { width: 1240, height: 800 } });
    await signIn(page, argument);
    await page.getByRole("link", { name: "Duplicates" }).click();
    await page.getByRole("button", { name: "Search" }).click();
    await waitForText(page, "Some rows of pay name no order");

    const listed = await page.locator("#rows tr").allInnerTexts();
    assert.equal(listed.length, 2);
    assert.match(listed[0], /<b>A-1<\/b>\s+pay\s+Probably executed twice\s+201 → 201\s.*Original:/s);
    assert.equal(await page.locator("#rows input").count(), 0);
    await screenshot(page, "duplicates");
    await expectAccessible(page);
    await expectToFitPhone(page);

    await page.locator("#search").fill("a-1");
    await page.getByRole("button", { name: "Search" }).click();
    await waitForText(page, "The search has finished");
    await page.locator("#rows a").click();
    await page.locator("#details").getByText("Original received").waitFor();
    assert.doesNotMatch(await page.locator("#details").innerText(), /a later retry executes|Mark as/);
  },

  async mixedModes(browser) {
    const page = await openOverview(browser, 2);

    const card = await page.locator("#routes [data-key=pay]").innerText();
    assert.match(card, /Would have been executed on instances in shadow mode/);
    assert.match(card, /^Executed\s+1$/m);
    assert.match(card, /GET \/me takes about [\d.]+ ms/);
    await screenshot(page, "mixed-modes");
    await expectToFitPhone(page);
  },

  async verdict(browser) {
    const [otherAddress, otherAdmin] = argument.split(" ");
    const page = await openQueue(browser, 1);
    const dialog = page.locator("#resolve");
    const promise = dialog.getByText("retries will not reach your API");

    await prepareVerdict(page, "executed");
    await dialog.getByText(new RegExp(`may differ on \\S+ at ${otherAddress}\\. A retry can reach your API`)).waitFor();
    assert.equal(await promise.count(), 0);
    await screenshot(page, "verdict-beside-shadow-instance");

    const headers = { Authorization: `Bearer ${token}` };
    assert.equal((await fetch(`http://${otherAdmin}/reload`, { method: "POST", headers })).status, 200);
    await promise.waitFor();
  },

  async forgedStatuses(browser) {
    const page = await openOverview(browser, 31);

    assert.equal(await rows(page).filter({ hasText: argument }).count(), 30);
    assert.equal(await page.locator("#overview-page :is(img, marquee)").count(), 0);
    await page.locator("#notes [data-key=status-truncated]", { hasText: "7 routes" }).waitFor();
    await page.locator("#notes [data-key=status-unreadable]", { hasText: "1 status" }).waitFor();

    const list = page.getByRole("list", { name: "31 instances" });
    await list.press("End");
    await page.waitForFunction((node) => node.scrollTop > 0, await list.elementHandle());
    await screenshot(page, "many-instances");
    await expectAccessible(page);
    await expectToFitPhone(page);

    // A list that cannot be refreshed would show instances as live that may be gone.
    await page.route(/\/report$/, (route) => route.abort());
    await page.locator("#instances").waitFor({ state: "hidden" });
  },
});
