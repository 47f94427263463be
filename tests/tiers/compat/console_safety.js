// The browser side of console_safety.rs.

const assert = require("node:assert/strict");
const {
  PHONE,
  argument,
  button,
  checkboxOf,
  chooseInDetails,
  chooseInToolbar,
  confirmVerdict,
  expectAccessible,
  expectFocus,
  expectInView,
  expectNoSelection,
  expectToFitPhone,
  holdRequests,
  holdVerdict,
  open,
  openQueue,
  prepareVerdict,
  press,
  rowOf,
  run,
  screenshot,
  signIn,
  submitVerdict,
  token,
  url,
  waitForText,
} = require("./console_helpers.js");

const VERDICT = /\/resolve$/;
const RECORD_READ = /\/records\/\w+$/;

/** Lets a verdict on `order-1` fail, so that the dialog restores its reason from now on. */
async function failVerdict(page, verdict) {
  await page.route(VERDICT, (route) => route.abort(), { times: 1 });
  await chooseInToolbar(page, verdict, "order-1");
  await confirmVerdict(page);
  await waitForText(page, "The record is unchanged so far");
}

/** Asserts that the dialog still asks, and then cancels it. A confirmed one is busy at once. */
async function expectUnconfirmed(page, input) {
  assert.ok(await page.locator("#confirm:visible:enabled").count(), `${input} has confirmed the verdict`);
  assert.equal(await page.getByLabel("Reason").inputValue(), "checked the ledger");
  await press(page, "Escape");
  await page.locator("#resolve").waitFor({ state: "hidden" });
}

/** Holds `key` down while `meanwhile` runs. Every `down` but the first is an automatic repeat. */
async function hold(page, key, meanwhile = () => {}) {
  await page.keyboard.down(key);
  await meanwhile();
  for (let repeat = 0; repeat < 5; repeat++) await page.keyboard.down(key);
  await page.keyboard.up(key);
}

async function centerOf(locator) {
  const { x, y, width, height } = await locator.boundingBox();
  return [x + width / 2, y + height / 2];
}

/** Clicks on `locator` as the browser reports the click with this number in a quick series. */
async function clickNumber(clickCount, locator) {
  const { mouse } = locator.page();
  await mouse.move(...(await centerOf(locator)));
  await mouse.down({ clickCount });
  await mouse.up({ clickCount });
}

run({
  async repeatedKeys(browser) {
    const page = await openQueue(browser, 40);
    const inputs = {
      "a held Enter": () => hold(page, "Enter"),
      "a doubled Enter": () => press(page, "Enter", "Enter", "Enter"),
      "a held Space": () => hold(page, "Space"),
      "a doubled Space": () => press(page, "Space", "Space", "Space"),
      "Enter after Space": () => press(page, "Space", "Enter"),
      "a held Enter in the field": () => hold(page, "Enter", () => page.getByLabel("Reason").focus()),
      "a held Enter on the button": () => hold(page, "Enter", () => page.locator("#confirm").focus()),
    };

    for (const verdict of ["executed", "not executed"]) {
      await failVerdict(page, verdict);
      const name = `Mark as ${verdict}`;

      for (const [input, send] of Object.entries(inputs)) {
        await checkboxOf(page, "order-1").check();
        await button(page, name).focus();
        await send();
        await expectUnconfirmed(page, input);

        await rowOf(page, "order-1").getByTitle("Show details").click();
        await page.locator("#details").getByRole("button", { name }).focus();
        await send();
        await expectUnconfirmed(page, `${input} in the details`);
      }
    }

    // The keyboard can still confirm.
    await button(page, "Mark as not executed").press("Enter");
    await screenshot(page, "restored-reason");
    await expectAccessible(page);
    await press(page, "Tab", "Tab");
    await expectFocus(page.getByLabel("Reason"));
    await press(page, "Enter");
    await waitForText(page, "Marked 1 record as not executed: order-1");
  },

  async doubleClick(browser) {
    const page = await openQueue(browser, 40);
    const confirm = page.locator("#confirm");
    await failVerdict(page, "not executed");

    // Whether the two buttons overlap depends on the window and the text, so the clicks are apart here.
    await chooseInDetails(page, "not executed", "order-1");
    await clickNumber(2, confirm);
    await expectUnconfirmed(page, "a double click");

    // A touch screen reports two single clicks. The first one here lands on the dialog's edge.
    await chooseInDetails(page, "not executed", "order-1");
    const { x, y, height } = await confirm.boundingBox();
    await Promise.all([page.mouse.click(x + 20, y + height + 5), page.mouse.click(x + 20, y + height - 5)]);
    await expectUnconfirmed(page, "a double tap");

    // The first click confirms, and the second selects no row behind the dialog.
    await chooseInDetails(page, "not executed", "order-1");
    await page.getByLabel("Reason").fill("checked again");
    await confirm.click();
    await waitForText(page, "Marked 1 record as not executed: order-1");
    await clickNumber(2, checkboxOf(page, "order-2"));
    await expectNoSelection(page);
  },

  async doubleClickOnRefusal(browser) {
    const page = await openQueue(browser, 1);
    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");

    await page.locator("#confirm").click();
    await waitForText(page, "Another caller has a record with the same reference");
    await clickNumber(2, page.locator("#force-field"));

    assert.equal(await page.locator("#force").isChecked(), false);
  },

  async paddedReference(browser) {
    const page = await openQueue(browser, 1);
    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");

    await page.locator("#confirm").click();
    await waitForText(page, "Another caller has a record with the same reference");
  },

  async routeModes(browser) {
    const page = await openQueue(browser, 5);
    const dialog = page.locator("#resolve");
    const promise = /retries will not reach your API/;
    const reasons = {
      refund: "does not enforce, because it is in shadow mode",
      payout: "does not enforce, because it is off",
      invoice: "does not enforce for this request's method",
      transfer: "no longer exists, so it does not enforce",
    };

    // The modes change after the records were listed, and while the dialog is open.
    await chooseInDetails(page, "executed", "refund");
    await dialog.getByText(promise).waitFor();
    const options = { method: "POST", headers: { Authorization: `Bearer ${token}` } };
    const reload = await fetch(new URL("/reload?accept_config_change=true", url), options);
    assert.equal(reload.status, 200, await reload.text());
    await dialog.getByText(reasons.refund).waitFor();
    await screenshot(page, "shadow-route");
    await expectAccessible(page);
    await press(page, "Escape");

    for (const verdict of ["executed", "not executed"]) {
      for (const [route, reason] of Object.entries(reasons)) {
        await chooseInDetails(page, verdict, route);
        await dialog.getByText(`The route “${route}” ${reason}`).waitFor();
        assert.doesNotMatch(await dialog.innerText(), promise);
        await press(page, "Escape");
      }

      await prepareVerdict(page, verdict);
      const text = await dialog.innerText();
      for (const [route, reason] of Object.entries(reasons)) assert.ok(text.includes(`“${route}” ${reason}`), text);
      assert.doesNotMatch(text, /create-payment|will not reach your API/);
      await screenshot(page, `mixed-routes-${verdict.replace(" ", "-")}`);
      await press(page, "Escape");
    }

    await chooseInDetails(page, "executed", "order-1");
    assert.match(await dialog.innerText(), promise);
    assert.doesNotMatch(await dialog.innerText(), /enforce/);
    await press(page, "Escape");

    await chooseInDetails(page, "executed", "refund");
    await confirmVerdict(page);
    await waitForText(page, "Marked 1 record as executed: refund");
  },

  async pendingVerdict(browser) {
    const page = await openQueue(browser, 40);
    const pid = Number(argument);
    const pending = page.getByText("One verdict was sent");

    // A stopped batch leaves a message.
    const firstVerdict = holdVerdict(page, 1);
    await prepareVerdict(page, "not executed");
    await press(page, "Enter");
    const held = await firstVerdict;
    await press(page, "Escape");
    await held.continue();
    await waitForText(page, "which leaves 39 records unchanged");

    await prepareVerdict(page, "not executed");
    process.kill(pid, "SIGSTOP");
    try {
      await Promise.all([page.waitForRequest(VERDICT), press(page, "Enter")]);
      await press(page, "Escape");

      assert.equal(await page.getByText("records unchanged").count(), 0);
      await expectInView(pending);
      assert.match(await pending.textContent(), /sent: order-2, as not executed\..*the remaining 38 records\.$/);
      await screenshot(page, "pending-verdict");
      await page.setViewportSize(PHONE);
      await expectInView(pending);
      await screenshot(page, "pending-verdict-phone");

      await page.route(RECORD_READ, (route) => route.abort(), { times: 1 });
      await page.goto(await rowOf(page, "order-9").getByTitle("Show details").getAttribute("href"));
      await waitForText(page, "Cannot read the record");
    } finally {
      process.kill(pid, "SIGCONT");
    }

    await waitForText(page, "Marked 1 record as not executed: order-2");
    assert.equal(await pending.or(page.getByText("Cannot read the record")).count(), 0);

    // The check of the references comes before any verdict.
    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");
    const resume = await holdRequests(page, /\/records\?/);
    await press(page, "Enter", "Escape");
    await expectInView(page.getByText("No verdict was sent."));
    await expectAccessible(page);
    resume();
    await waitForText(page, "You stopped after 0 of 38 records");
  },

  async failedRead(browser) {
    const page = await openQueue(browser, 40);
    const message = page.getByText("Cannot read the record");

    await chooseInToolbar(page, "executed", "order-1", "order-2");
    await page.context().setOffline(true);
    await submitVerdict(page);
    await page.locator("#failures").getByRole("link", { name: "order-1" }).click();
    await message.waitFor();
    await page.context().setOffline(false);

    await waitForText(page, "The record is unchanged so far");
    assert.equal(await message.count(), 0);
    await waitForText(page, "2 records unconfirmed. Of these, only this record's verdict was sent.");
  },

  async verdictWarning(browser) {
    const page = await openQueue(browser, 40);
    const warning = "The audit log may lack this action.";
    await page.route(VERDICT, async (route) => {
      const json = await (await route.fetch()).json();
      await route.fulfill({ json: { ...json, warnings: [warning] } });
    });

    await chooseInToolbar(page, "not executed", "order-1", "order-2");
    await confirmVerdict(page);

    await waitForText(page, "Marked 2 records as not executed.");
    assert.deepEqual(await page.locator("#failures li").allTextContents(), [warning]);
  },

  async exactTimes(browser) {
    const page = await openQueue(browser, 3);
    const texts = { "170m": "2 hours 50 minutes", "71h": "2 days 23 hours", "179s": "2 minutes 59 seconds" };

    for (const [retention, text] of Object.entries(texts)) {
      await chooseInDetails(page, "executed", retention);
      assert.match(await page.locator("#consequence").textContent(), new RegExp(`^For ${text}, retries`));
      await press(page, "Escape");

      const expiry = rowOf(page, retention).locator("time").last();
      const timestamp = await expiry.getAttribute("datetime");
      assert.equal(await expiry.textContent(), `${timestamp.slice(0, 19).replace("T", " ")} UTC`);
    }

    assert.deepEqual(await page.locator("#rows tr", { hasText: "Within an hour" }).locator(".lead").allTextContents(), ["179s"]);
    await screenshot(page, "expiry");
    await expectToFitPhone(page);
  },

  async lostAuditLine(browser) {
    const warning = "The audit log may lack this action.";
    const page = await openQueue(browser, 40);
    await page.route(VERDICT, async (route) => {
      const answer = await (await route.fetch()).json();
      await route.fulfill({ json: { ...answer, warnings: [warning] } });
    });

    await chooseInToolbar(page, "executed", "order-2", "order-3");
    await confirmVerdict(page);

    await waitForText(page, "Marked 2 records as executed");
    assert.equal(await page.locator("#failures").getByText(warning).count(), 1);
  },

  async deadStore(browser) {
    const page = await open(browser);
    await signIn(page);

    const box = page.locator(".party.warning[data-key=store]", { hasText: "Unreachable" });
    await box.getByText("Usage unknown").waitFor();
    await waitForText(page, "No route enforces, so requests are still forwarded.");
    await screenshot(page, "shadow-store-down");
  },
});
