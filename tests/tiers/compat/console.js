// The browser side of console.rs and console_verdicts.rs.

const assert = require("node:assert/strict");
const {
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
} = require("./console_helpers.js");

const scenarios = {
  async failedVerdict(browser) {
    const page = await open(browser);
    await signIn(page);
    await listView(page, argument, 40);

    const allButReads = (address) => !/\/records\/\w+$/.test(address.pathname);
    await page.route(allButReads, (route) => route.abort());
    const failure = page.locator("#failures", { hasText: "order-25: oncegate did not respond." });
    for (const viewport of [DESKTOP, NARROW, PHONE, ZOOMED]) {
      await page.setViewportSize(viewport);
      for (const choose of [chooseInDetails, chooseInToolbar]) {
        await choose(page, "not executed", "order-25");
        await confirmVerdict(page);

        await press(page, "Enter");
        await expectFocus(failure);
        await expectInView(failure);
        assert.equal(await page.locator("#selection").textContent(), "0 of 40 records selected");
      }
      await screenshot(page, `failed-verdict-${viewport.width}`);
    }
    await page.unroute(allButReads);

    await page.setViewportSize(DESKTOP);
    await scrollToRow(page, 25);
    await button(page, "Copy references").click();
    await expectInView(page.getByText("Copied 40 references."));

    await scrollToRow(page, 25);
    await page.evaluate(() => (location.hash = `#record/${"0".repeat(64)}`));
    await expectInView(page.getByText("No record has this ID."));

    await chooseInToolbar(page, "not executed", "order-25");
    await confirmVerdict(page);
    await waitForText(page, "0 of 39 records");
    await expectInView(page.getByText("Marked 1 record as not executed: order-25"));
    assert.equal(await page.locator("#failures li").count(), 0);
  },

  async keysAfterFailure(browser) {
    const page = await open(browser);
    await signIn(page);
    await listView(page, "All", 40);
    const list = page.locator("#failures");
    const failure = list.locator("li");
    const link = failure.getByRole("link", { name: "order-25" });

    // The operator presses Space once too often, and then the keys that would select the next row.
    const expectHarmlessKeys = async (start, tabStop) => {
      await expectFocus(start);
      await pressSpaceAndExpectInView(failure);
      await press(page, "Tab");
      await pressSpaceAndExpectInView(failure);
      await expectNoSelection(page);
      await expectFocus(tabStop);
    };

    // This failure has no record, because the verdict itself succeeds.
    await page.route(/\/records\/\w+$/, (route) => route.abort(), { times: 1 });
    await chooseInToolbar(page, "executed", "order-30");
    await confirmVerdict(page);
    await waitForText(page, "Cannot list the changed records");
    await expectHarmlessKeys(list, rowOf(page, "order-1"));

    await page.route(/\/resolve$/, (route) => route.abort(), { times: 1 });
    await chooseInToolbar(page, "not executed", "order-25");
    await confirmVerdict(page);
    await expectHarmlessKeys(list, link);
    await expectAccessible(page);
    await screenshot(page, "failure-link");

    await press(page, "Enter");
    await page.locator("#details").getByText("order-25").waitFor();
    await press(page, "Escape");
    await expectHarmlessKeys(link, rowOf(page, "order-1"));

    await press(page, "Shift+Tab");
    await expectFocus(page.getByLabel("Select all"));
  },

  async changedToServerError(browser) {
    const page = await openQueue(browser, 1);
    const retry = { method: "POST", headers: { Authorization: "Bearer a", "Idempotency-Key": "k" } };
    assert.equal((await fetch(argument, retry)).status, 500);

    await chooseInToolbar(page, "not executed", "k");
    await confirmVerdict(page);
    await waitForText(page, "Open the record to see whether it still needs a verdict.");
    await waitForText(page, "There are no unknown outcomes.");

    await press(page, "Tab", "Enter");
    const details = page.locator("#details");
    await details.getByText("Server error").waitFor();
    await details.getByRole("button", { name: "Mark as executed" }).waitFor();
  },

  async selectionAfterVerdict(browser) {
    const page = await open(browser);
    await signIn(page);
    await listView(page, argument, 40);

    await page.route(/\/resolve$/, (route) => route.abort(), { times: 1 });
    await chooseInToolbar(page, "executed", "order-25", "order-26");
    await confirmVerdict(page);
    await expectNoSelection(page);

    // The check for shared references fails, which leaves the dialog open.
    await page.route(/\/records\?/, (route) => route.abort(), { times: 1 });
    await chooseInToolbar(page, "executed", "order-25");
    await page.getByLabel("Status to replay").fill("201");
    await submitVerdict(page);
    await page.locator("#resolve-error").waitFor();
    await button(page, "Cancel").click();
    await expectNoSelection(page);
    await expectFocus(rowOf(page, "order-25"));

    // The verdict is about another record than the selected one, and inherits nothing from the last.
    await checkboxOf(page, "order-25").check();
    await chooseInDetails(page, "executed", "order-10");
    for (const field of ["Reason", "Status to replay"]) assert.equal(await page.getByLabel(field).inputValue(), "");
    await confirmVerdict(page);
    await expectNoSelection(page);

    await chooseInToolbar(page, "not executed", "order-3");
    const names = page.getByLabel("Affected records");
    assert.equal(await names.textContent(), "order-3");
    assert.equal(await style(names, "color"), await style(page.locator("body"), "color"));
    await confirmVerdict(page);
  },

  async placeAfterVerdict(browser) {
    const page = await open(browser);
    await signIn(page);
    await listView(page, argument, 40);
    const notice = page.locator("#resolved");
    const expectPlace = async (next, text) => {
      await expectFocus(rowOf(page, next));
      // A second press of the key that confirmed the verdict must do nothing.
      await press(page, "Enter");
      await expectInView(rowOf(page, next).locator(".lead"));
      await expectInView(notice);
      assert.equal(await notice.textContent(), text);
      await expectNoSelection(page);
    };

    // The keyboard reaches the toolbar without scrolling.
    await scrollToRow(page, 20);
    const { y } = await rowOf(page, "order-19").boundingBox();
    await checkboxOf(page, "order-20").press("Space");
    await press(page, "/", "Tab", "Tab", "Tab", "Enter");
    await confirmVerdict(page);
    await expectPlace("order-21", "Marked 1 record as executed: order-20");
    assert.equal((await rowOf(page, "order-19").boundingBox()).y, y);
    await screenshot(page, "verdict");
    await expectAccessible(page);
    await press(page, "Space");
    await expectPlace("order-21", "Marked 1 record as executed: order-20");
    await press(page, "Tab");
    await expectFocus(checkboxOf(page, "order-21"));

    for (const [index, viewport] of [DESKTOP, NARROW, PHONE, ZOOMED].entries()) {
      const [first, second, third, fourth] = [0, 1, 2, 3].map((offset) => `order-${21 + 4 * index + offset}`);
      await page.setViewportSize(viewport);

      await chooseInDetails(page, "executed", first);
      await confirmVerdict(page);
      await expectPlace(second, `Marked 1 record as executed: ${first}`);
      await screenshot(page, `verdict-${viewport.width}`);

      await chooseInToolbar(page, "not executed", second, third);
      await confirmVerdict(page);
      await expectPlace(fourth, "Marked 2 records as not executed.");

      // The focus moves on from the lower edge of the window, where the notice is.
      await checkboxOf(page, "order-16").evaluate((checkbox) => {
        checkbox.focus();
        checkbox.scrollIntoView({ block: "end" });
      });
      for (let step = 0; step < 3; step++) {
        await press(page, "ArrowDown");
        await expectInView(focused(page));
      }
    }

    await chooseInToolbar(page, "not executed", "order-40");
    await confirmVerdict(page);
    await expectPlace("order-39", "Marked 1 record as not executed: order-40");
  },

  async slowVerdict(browser) {
    const page = await open(browser);
    await signIn(page);
    await listView(page, argument, 40);
    const references = await listedReferences(page);
    const recordRead = /\/records\/\w+$/;

    await chooseInToolbar(page, "executed", "order-20");
    const neighbor = await checkboxOf(page, "order-21").boundingBox();
    const resume = await holdRequests(page, recordRead);
    await Promise.all([page.waitForRequest(recordRead), submitVerdict(page)]);
    assert.deepEqual(await listedReferences(page), references);

    // Closing the dialog early does not let the operator select a row.
    await page.locator("#resolve").evaluate((dialog) => dialog.close());
    await page.mouse.click(neighbor.x + 5, neighbor.y + 5);
    assert.equal(await checkboxOf(page, "order-21").isChecked(), false);

    resume();
    await rowOf(page, "order-20").getByText("Marked as executed by an operator").waitFor();
    assert.deepEqual(await listedReferences(page), references);
    assert.deepEqual(await checkboxOf(page, "order-21").boundingBox(), neighbor);

    await page.route(recordRead, (route) => route.abort());
    await chooseInToolbar(page, "executed", "order-30");
    await confirmVerdict(page);
    await expectInView(page.getByText("Cannot list the changed records"));
    await expectInView(page.getByText("Marked 1 record as executed: order-30"));
  },

  async interruptedBatch(browser) {
    const page = await openQueue(browser, 40, { viewport: ZOOMED });
    const failures = page.locator("#failures li");

    // `answer` gets each request of the batch with its number, starting at 1.
    const runBatch = async (answer) => {
      let count = 0;
      await page.route(/\/resolve$/, (route) => answer(route, ++count));
      await prepareVerdict(page, "not executed");
      await press(page, "Enter");
    };
    const refuse = (route) => route.fulfill({ status: 422, json: { detail: "Refused." } });

    await runBatch(refuse);
    await failures.nth(39).scrollIntoViewIfNeeded();
    await runBatch((route, number) => (number > 20 ? route.abort() : refuse(route)));
    await expectInView(failures.filter({ hasText: "Stopped with 20 records unconfirmed." }));

    await runBatch((route, number) => (number > 1 ? route.fulfill({ status: 401 }) : route.continue()));
    await waitForText(page, "The admin token is no longer valid.");
    await signIn(page);
    await waitForText(page, "0 of 39 records");
    await expectInView(failures.filter({ hasText: "Stopped with 39 records unconfirmed." }));
    await expectFocus(page.locator("#failures"));
  },

  async interruptedScan(browser) {
    const page = await open(browser);
    await signIn(page);
    await listView(page, "All", 40);

    // The first page of a scan has about 30 rows, and the second waits for the scenario.
    await page.route(/limit=500$/, (route) => route.continue({ url: route.request().url().replace("=500", "=30") }));
    const startScan = async () => {
      let hold;
      const held = new Promise((done) => (hold = done));
      await page.route(/cursor=/, hold, { times: 1 });
      await button(page, "Search").click();
      const secondPage = await held;
      await scrollToRow(page, 25);
      return secondPage;
    };

    await (await startScan()).abort();
    await expectInView(page.getByText("Cannot list the records"));

    await startScan();
    await button(page, "Stop").click();
    await expectInView(page.getByText("The search was stopped"));
  },

  async lateFailure(browser) {
    const page = await openQueue(browser, 1);
    const submitAndClose = async (pattern) => {
      const resume = await holdRequests(page, pattern);
      await button(page, "Mark 1 record as executed").click();
      await press(page, "Escape");
      await page.locator("#resolve").waitFor({ state: "hidden" });
      return resume;
    };

    // The refusal arrives after the operator has closed the dialog.
    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");
    const resumeCheck = await submitAndClose(/\/records\?/);
    resumeCheck();
    await expectInView(page.getByText("Another caller has a record with the same reference"));

    // The failure arrives after the operator has left the page.
    await page.getByLabel("Attach the response anyway").check();
    const resumeVerdict = await submitAndClose(/\/resolve$/);
    await goTo(page, "Overview");
    await page.locator("#overview-page").waitFor();
    await page.context().setOffline(true);
    resumeVerdict();
    await expectInView(page.getByText("Stopped with 1 record unconfirmed."));
    await expectFocus(page.locator("#failures"));
    await page.context().setOffline(false);

    // A token that is refused during the check leads to the sign-in, and no dialog covers it.
    await button(page, "Refresh").click();
    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");
    await page.route(/\/records\?/, (route) => route.fulfill({ status: 401 }));
    await press(page, "Enter");
    await expectInView(page.getByText("The admin token is no longer valid."));
  },

  async webhook(browser) {
    const page = await openQueue(browser, 2);
    assert.deepEqual(await listedReferences(page), ["evt-1", "order-1"]);
    await prepareVerdict(page, "executed");
    await waitForText(page, "Some of these records belong to webhooks.");
    await button(page, "Mark 2 records as executed").click();
    await waitForText(page, "Marked 1 record as executed: order-1");
    const failure = await page.locator("#failures").textContent();
    assert.match(failure, /^evt-1: .*status 200.*not JSON.*oncegate keys resolve\.$/);
    assert.deepEqual(await listedReferences(page), ["evt-1"]);
    await screenshot(page, "webhook");
    await expectAccessible(page);

    const advice = page.getByText(/give the status 200, with the body if the sender expects one.*final/);
    await chooseInToolbar(page, "not executed", "evt-1");
    assert.equal(await advice.count(), 0);
    await button(page, "Cancel").click();

    await chooseInDetails(page, "executed", "evt-1");
    await submitVerdict(page);
    const status = page.getByLabel("Status to replay");
    await expectFocus(status);
    assert.equal(await status.inputValue(), "");
    assert.equal(await page.getByLabel("Reason").inputValue(), "checked the ledger");
    assert.doesNotMatch(await page.locator("#resolve").innerText(), /Status to replay \(optional|response-not-stored/);
    await screenshot(page, "webhook-status");

    await status.fill("200");
    await advice.waitFor();
    await expectAccessible(page);
    const body = page.getByLabel("JSON body");
    await body.fill("[accepted]");
    assert.match(await body.evaluate((field) => field.validationMessage), /oncegate keys resolve/);
    await body.clear();
    await button(page, "Mark 1 record as executed").click();
    await waitForText(page, "There are no unknown outcomes.");
  },

  async keyless(browser) {
    const page = await openQueue(browser, 2);
    const dialog = page.locator("#resolve");
    const expectNoResponse = async () => {
      await dialog.getByText("an identical request may be a new order").waitFor();
      assert.equal(await dialog.locator("#status:visible, #body:visible").count(), 0);
      await expectAccessible(page);
    };

    await chooseInToolbar(page, "executed", "basket", "order-1");
    await expectNoResponse();
    await waitForText(page, "mark those separately");
    await button(page, "Cancel").click();

    await chooseInDetails(page, "not executed", "basket");
    await waitForText(page, "whether it is a retry or a new order");
    await button(page, "Cancel").click();

    await chooseInDetails(page, "executed", "basket");
    await expectNoResponse();
    await waitForText(page, "after you confirm. To allow it sooner");
    await screenshot(page, "keyless");
    await confirmVerdict(page);
    await waitForText(page, "Marked 1 record as executed: basket");

    await listView(page, "All", 3);
    await chooseInToolbar(page, "executed", "declined");
    await expectNoResponse();
    await waitForText(page, "let its record expire");
    assert.doesNotMatch(await dialog.innerText(), /after you confirm/);
    assert.ok(await button(page, "Mark 1 record as executed").isDisabled());
    await button(page, "Cancel").click();

    await checkboxOf(page, "declined").uncheck();
    await chooseInToolbar(page, "executed", "order-1");
    await page.getByLabel("Status to replay").waitFor();
    assert.ok(await button(page, "Mark 1 record as executed").isEnabled());
    assert.doesNotMatch(await dialog.innerText(), /without keys/);
  },

  async freshDetails(browser) {
    const page = await openQueue(browser, 40);
    const details = page.locator("#details");
    const openDetails = (reference) => rowOf(page, reference).getByTitle("Show details").click();

    await changeRecord(page, "order-1", "resolve", { executed: true });
    await openDetails("order-1");
    await details.getByText("Marked as executed by an operator").waitFor();
    await details.getByText("This record has changed since it was listed.").waitFor();
    assert.equal(await details.getByRole("button", { name: "Mark as" }).count(), 0);
    await expectAccessible(page);
    await press(page, "Escape");

    await page.route(/\/records\/\w+$/, (route) => route.abort(), { times: 1 });
    await openDetails("order-2");
    await expectInView(page.getByText("order-2: Cannot read the record: oncegate did not respond."));
    assert.ok(await details.isHidden());
    await openDetails("order-2");
    await details.getByRole("button", { name: "Mark as executed" }).waitFor();
    await press(page, "Escape");

    await release(page, "order-3");
    await openDetails("order-3");
    await expectInView(page.getByText("order-3: The record is gone"));
  },

  async exactMatches(browser) {
    const page = await open(browser);
    await signIn(page);
    await goTo(page, "Records");
    await chooseView(page, "All");
    await waitForText(page, "Choose Search");

    // Only 100 orders contain "x", so none is left out, but 101 contain "y".
    for (const [order, exactRows, omitsRows] of [
      ["42", 1, true],
      ["5", 4, true],
      ["x", 1, false],
      ["y", 1, true],
    ]) {
      await scanFor(page, order);
      const references = await listedReferences(page);
      assert.deepEqual(references.slice(0, exactRows), Array(exactRows).fill(order));
      assert.equal(references.length, exactRows + 100);
      await waitForText(page, exactRows > 1 ? "The first 4 rows are exact matches." : "The first row is an exact match.");
      assert.equal(await page.getByText("only 100 of the records that contain the text").count(), Number(omitsRows));
      await screenshot(page, `exact-${order}`);
    }

    // Many keys contain "a", and no reference equals it. Only the last page can show that.
    const resume = await holdRequests(page, /cursor=/);
    await page.getByLabel("Search").fill("a");
    await button(page, "Search").click();
    await page.locator("#rows tr").first().waitFor();
    assert.doesNotMatch(await page.locator("#matches").textContent(), /No row is an exact match/);
    resume();
    await waitForText(page, "The search has finished.");
    await waitForText(page, "No row is an exact match.");
  },

  async manyExactMatches(browser) {
    const page = await open(browser);
    await signIn(page);
    await goTo(page, "Records");
    await chooseView(page, "All");
    await waitForText(page, "Choose Search");

    await page.getByLabel("Search").fill("shared");
    await press(page, "Enter");
    await waitForText(page, "There may be more records.");
    assert.ok((await listedReferences(page)).length < 1200);
    await screenshot(page, "show-more");

    await button(page, "Show more").click();
    await waitForText(page, "The search has finished.");
    assert.equal((await listedReferences(page)).length, 1200);
    assert.equal(await page.getByText("There may be more records.").or(button(page, "Show more")).count(), 0);
  },

  async keptDraft(browser) {
    const page = await openQueue(browser, 2);
    const entered = () => Promise.all(["#reason", "#status", "#body"].map((id) => page.locator(id).inputValue()));
    const choose = async (verdict, ...rows) => {
      for (const row of rows) await page.locator("#rows input").nth(row).check();
      await button(page, `Mark as ${verdict}`).click();
    };

    await choose("executed", 0);
    await page.getByLabel("Status to replay").fill("201");
    await page.getByLabel("JSON body").fill('{"id":7}');
    await page.context().setOffline(true);
    await confirmVerdict(page);
    await waitForText(page, "oncegate did not respond.");
    await page.context().setOffline(false);

    // Neither another record, nor a batch with this one, nor the other verdict gets the text.
    for (const other of [["executed", 1], ["executed", 0, 1], ["not executed", 0]]) {
      await choose(...other);
      assert.deepEqual(await entered(), ["", "", ""]);
      await button(page, "Cancel").click();
      for (const checkbox of await page.locator("#rows input").all()) await checkbox.uncheck();
    }

    // The next try ends at the sign-in page.
    await choose("executed", 0);
    assert.deepEqual(await entered(), ["checked the ledger", "201", '{"id":7}']);
    await page.route(/\/resolve$/, (route) => route.fulfill({ status: 401 }), { times: 1 });
    await button(page, "Mark 1 record as executed").click();
    await signIn(page);

    await choose("executed", 0);
    await screenshot(page, "kept-draft");
    await page.getByLabel("Reason").press("Enter");
    await waitForText(page, "Marked 1 record as executed");
  },

  async unconfirmedVerdict(browser) {
    const [view, pid] = argument.split("/");
    const page = await open(browser);
    await signIn(page);
    await listView(page, view, 40);
    const references = await listedReferences(page);
    const failures = page.locator("#failures");

    // The browser gives up on the verdict, which the returned function then delivers.
    const loseVerdict = async (verdict, reference, giveUp) => {
      const held = new Promise((hold) => page.route(/\/resolve$/, hold, { times: 1 }));
      await chooseInToolbar(page, verdict, reference);
      await submitVerdict(page);
      const route = await held;
      await giveUp(route);
      await failures.getByText(new RegExp(`^${reference}: .*Your verdict may have taken effect`)).waitFor();

      const request = route.request();
      const options = { method: "POST", headers: { Authorization: `Bearer ${token}` }, body: request.postData() };
      return async () => assert.equal((await fetch(request.url(), options)).status, 200);
    };

    process.kill(Number(pid), "SIGSTOP");
    const deliverRelease = await loseVerdict("not executed", "order-2", (route) => route.abort("timedout"));
    await screenshot(page, "unconfirmed");
    process.kill(Number(pid), "SIGCONT");

    // The first read overtakes the verdict.
    await failures.getByText("The record is unchanged so far").waitFor();
    await checkboxOf(page, "order-5").check();
    await deliverRelease();
    await rowOf(page, "order-2").getByText("Released or expired").waitFor();
    await failures.getByText("the next retry will execute").waitFor();
    await waitForText(page, "1 of 39 records selected");
    await screenshot(page, "unconfirmed-released");
    await expectAccessible(page);
    await checkboxOf(page, "order-5").uncheck();

    // The row follows its record after the store's error, even if the message has been replaced.
    const storeError = { status: 503, json: { detail: "the store did not respond" } };
    const deliverCompletion = await loseVerdict("executed", "order-3", (route) => route.fulfill(storeError));
    await chooseInToolbar(page, "not executed", "order-40");
    await confirmVerdict(page);
    await deliverCompletion();
    await rowOf(page, "order-3").getByText("Marked as executed by an operator").waitFor();
    assert.deepEqual(await listedReferences(page), references.slice(0, -1));
  },

  async messageAboutRecord(browser) {
    const page = await openQueue(browser, 40, CLIPBOARD);
    const message = page.locator("#record-error");
    const missingId = "0".repeat(64);

    await release(page, "order-1");
    await rowOf(page, "order-1").getByTitle("Show details").click();
    await message.getByText("The record is gone").waitFor();
    assert.match(await message.textContent(), /^order-1: /);
    await screenshot(page, "gone-record");

    await release(page, "order-2");
    await chooseInToolbar(page, "executed", "order-2");
    await confirmVerdict(page);
    await waitForText(page, "order-2: Your verdict was not applied");
    assert.equal(await message.textContent(), "");

    // This record has no row any more.
    await page.locator("#failures").getByRole("link").click();
    await waitForText(page, "order-2: The record is gone");

    for (const search of [() => page.getByLabel("Search").fill("order"), () => pasteColumn(page, ["order-3"])]) {
      await page.evaluate((id) => (location.hash = `#record/${id}`), missingId);
      await waitForText(page, `${missingId}: No record has this ID.`);
      await search();
      await message.waitFor({ state: "hidden" });
    }
  },

  async conflictWithoutRead(browser) {
    const page = await openQueue(browser, 1);
    await release(page, "k");
    const retry = { method: "POST", headers: { Authorization: "Bearer a", "Idempotency-Key": "k" } };
    assert.equal((await fetch(argument, retry)).status, 502);

    await page.route(/\/records\/\w+$/, (route) => route.abort());
    await chooseInToolbar(page, "not executed", "k");
    await confirmVerdict(page);

    await waitForText(page, "Open the record to see whether it still needs a verdict.");
    assert.equal(await page.locator("#failures code").count(), 0);
  },

  async frozenApi(browser) {
    const page = await open(browser);
    await signIn(page);

    await page.locator(".party.warning[data-key=api]", { hasText: "takes over 2s" }).waitFor();
    assert.deepEqual(await urgentFindings(page), ["! health-check"]);
    await waitForText(page, "choose a cheaper path");
    await screenshot(page, "frozen-api");
    await expectToFitPhone(page);

    // A probe's remedy is also among the facts of its route.
    const reader = await open(browser);
    await reader.route(/\/report$/, async (route) => {
      const json = await (await route.fetch()).json();
      const [first] = json.routes;
      first.listed = true;
      first.lost_response.remedy = "set probe.total";
      first.card.facts = ["the probe only confirms executions", first.lost_response.remedy];
      await route.fulfill({ json });
    });
    await signIn(reader, argument);
    await goTo(reader, "Overview");
    await reader.locator("#urgent .finding", { hasText: "takes over 2s" }).waitFor();
    await waitForText(reader, "The probe only confirms executions");
    assert.doesNotMatch(await reader.locator("#overview-page").innerText(), /choose a cheaper path|probe\.total/);
  },

  async optionalKey(browser) {
    const page = await openQueue(browser, 2);
    const dialog = page.locator("#resolve");
    const enterResponse = async (reference) => {
      await chooseInDetails(page, "executed", reference);
      await page.getByLabel("Status to replay").fill("201");
      await page.getByLabel("JSON body").fill('{"id": 7}');
    };

    await enterResponse("basket");
    const text = await dialog.innerText();
    assert.match(text, /They will get status 201 with the body below, but only if they have a key\./);
    assert.match(text, /had no key .* the error response-not-stored, even if you enter a response/);
    assert.match(text, /a new order\. Such an order is refused too, for 24 hours after you confirm\./);
    assert.doesNotMatch(text, /keys release/);
    await screenshot(page, "optional-key");
    await confirmVerdict(page);

    // The reference `key` shows that this request had one.
    await enterResponse("order-1");
    assert.match(await dialog.innerText(), /They will get status 201 with the body below\./);
    assert.ok(await page.locator("#keyless-advice").isHidden());
    await confirmVerdict(page);
  },

  async shortRetention(browser) {
    const page = await open(browser);
    await signIn(page);
    await listView(page, "All", 2);
    const dialog = page.locator("#resolve");
    const expiry = await rowOf(page, "basket").locator("time").last().getAttribute("datetime");

    for (const choose of [chooseInDetails, chooseInToolbar]) {
      await choose(page, "executed", "basket");
      await dialog.getByText("For 10 minutes, retries will not reach your API.").waitFor();
      await dialog.getByText("Such an order is refused too, for 10 minutes after you confirm.").waitFor();
      const shown = await dialog.getByText("Without a verdict, the record expires at").locator("time").getAttribute("datetime");
      assert.ok(Math.abs(Date.parse(shown) - Date.parse(expiry)) < 60_000, `${shown} is not ${expiry}`);
      await screenshot(page, "short-retention");
      await button(page, "Cancel").click();
    }

    await chooseInToolbar(page, "executed", "basket", "order-1");
    await dialog.getByText("For between 10 minutes and 24 hours, retries").waitFor();
    await dialog.getByText("refused too, for 10 minutes").waitFor();
  },

  async keysAfterRefusal(browser) {
    const page = await openQueue(browser, 1);
    page.on("request", (request) => request.method() === "POST" && violations.push("sent a verdict"));

    for (const choose of [chooseInToolbar, chooseInDetails]) {
      await choose(page, "executed", "order-1");
      await page.getByLabel("Status to replay").fill("201");
      await submitVerdict(page);
      await expectFocus(page.getByText("Another caller has a record with the same reference"));
      await expectAccessible(page);

      await press(page, "Tab", "Space", "Enter");
      assert.equal(await page.locator("#force").isChecked(), false);
      await page.locator("#resolve").waitFor({ state: "hidden" });
    }
  },

  async goneRecord(browser) {
    const page = await openQueue(browser, 40);
    await release(page, "order-1");

    await chooseInToolbar(page, "executed", "order-1", "order-2");
    await confirmVerdict(page);

    assert.match(await page.locator("#failures").textContent(), /^order-1: .*the record is gone.*A retry will execute/);
    await waitForText(page, "0 of 38 records");
  },

  async stoppedBatch(browser) {
    const page = await openQueue(browser, 40);

    for (const [total, stop] of [[40, () => press(page, "Escape")], [37, () => button(page, "Stop").click()]]) {
      await prepareVerdict(page, "not executed");
      const thirdVerdict = holdVerdict(page, 3);
      await button(page, `Mark ${total} records as not executed`).click();
      const held = await thirdVerdict;
      await expectAccessible(page);
      await stop();
      await held.continue();

      const text = `You stopped after 3 of ${total} records, which leaves ${total - 3} records unchanged.`;
      await expectInView(page.getByText(text));
      await waitForText(page, "Marked 3 records as not executed.");
      await waitForText(page, `0 of ${total - 3} records`);
    }

    // Escape during the check of the references sends no verdict, and loses no text.
    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");
    const resume = await holdRequests(page, /\/records\?/);
    await press(page, "Enter");
    await expectFocus(page.getByLabel("Records processed"));
    await press(page, "Escape");
    resume();
    await waitForText(page, "You stopped after 0 of 34 records");

    await chooseInToolbar(page, "executed", "order-7", "order-8");
    assert.equal(await page.getByLabel("Status to replay").inputValue(), "201");
  },

  async refusedResponse(browser) {
    const page = await openQueue(browser, 1);
    await prepareVerdict(page, "executed");
    await page.getByLabel("JSON body").fill('{"id":7}');
    await page.getByLabel("Status to replay").fill("204");
    await press(page, "Enter");

    await expectFocus(page.locator("#resolve").getByText("A 204 response cannot have a body"));
    assert.doesNotMatch(await page.locator("#resolve-error").textContent(), /content.type/);
    assert.equal(await page.getByText("unconfirmed").count(), 0);
    await expectAccessible(page);

    await page.getByLabel("Status to replay").fill("201");
    await press(page, "Enter");
    await waitForText(page, "Marked 1 record as executed: order-1");
  },

  async laterAttempt(browser) {
    const [view, port] = argument.split("/");
    const page = await open(browser);
    await signIn(page);
    await listView(page, view, 40);
    const attemptAgain = async (key, order) => {
      await release(page, key);
      const headers = { Host: "api.test", Authorization: "Bearer a", "Idempotency-Key": key };
      await page.request.post(`http://127.0.0.1:${port}/pay`, { headers, data: { order_id: order } });
    };
    const expectVerdictsInDetails = async (reference, count) => {
      await rowOf(page, reference).getByTitle("Show details").click();
      await page.locator("#details").waitFor();
      assert.equal(await page.locator("#details").getByRole("button", { name: "Mark as" }).count(), count);
      await press(page, "Escape");
    };

    await attemptAgain("order-1", "order-1");
    await attemptAgain("order-2", "another-order");
    await expectVerdictsInDetails("order-1", 0);

    await chooseInToolbar(page, "not executed", "order-1", "order-2");
    await confirmVerdict(page);
    assert.equal(await page.locator("#failures li", { hasText: "was attempted again" }).count(), 2);

    await chooseInToolbar(page, "not executed", "order-3");
    await confirmVerdict(page);
    await waitForText(page, "0 of 39 records");

    // The row of `order-2` must not lead to a verdict on another order.
    await expectVerdictsInDetails("order-1", 2);
    await expectVerdictsInDetails("order-2", 0);

    // A new attempt that is found after an unconfirmed verdict does not get the repeated verdict.
    await page.route(/\/resolve$/, (route) => route.abort(), { times: 1 });
    await chooseInToolbar(page, "not executed", "order-4");
    const resume = await holdRequests(page, /\/records\/\w+$/);
    await confirmVerdict(page);
    await attemptAgain("order-4", "order-4");
    resume();
    await waitForText(page, "The operation has now been attempted again");
    await chooseInToolbar(page, "not executed", "order-4");
    await confirmVerdict(page);
    await waitForText(page, "order-4: Your verdict was not applied");
  },

  async inexactPaste(browser) {
    const page = await openQueue(browser, 6, CLIPBOARD);
    const expectRows = async (lines, references) => {
      await pasteColumn(page, lines);
      await waitForText(page, `0 of ${references.length} record`);
      assert.deepEqual((await listedReferences(page)).sort(), references);
    };
    const shortId = await rowOf(page, "CON-2").getByTitle("Show details").textContent();
    const [, reference] = argument.match(/<small>(.*)<\/small>/);
    const caseWarning = /upper and lower case differ: con-2\./;

    // An exact match can be on a later page than one in another case.
    await page.route(/limit=500/, (route) => route.continue({ url: route.request().url().replace("=500", "=1") }));
    for (const order of ["aB1", "Ab1"]) await expectRows([order], [order]);

    for (const text of [shortId, shortId.toUpperCase(), reference, reference.replace("Reference: ", "")]) {
      await expectRows([text], ["CON-2"]);
      assert.equal(await page.locator("#records-warning").textContent(), "");
    }

    await expectRows([`${shortId}\u200b`], ["CON-2"]);
    await expectRows(["\u200bCON-\u00ad20"], ["CON-20"]);
    await waitForText(page, "invisible characters");

    // A line with a comma is a list, unless none of its values is found.
    await expectRows(["Smith, Jo"], ["Smith, Jo"]);
    await expectRows(["CON-2, CON-20"], ["CON-2", "CON-20"]);

    await expectRows(["ab1"], ["Ab1", "aB1"]);
    await waitForText(page, "Several records match ab1.");

    await expectRows(["con-2", "aB1"], ["CON-2", "aB1"]);
    await waitForText(page, caseWarning);
    await prepareVerdict(page, "not executed");
    await page.locator("#resolve").getByText(caseWarning).waitFor();
    await expectAccessible(page);
  },

  async zoomedRefusal(browser) {
    const page = await openQueue(browser, 1, { viewport: ZOOMED });
    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");
    await press(page, "Enter");

    const refusal = page.getByText("Another caller has a record with the same reference");
    await expectInView(refusal);
    await expectFocus(refusal);
    await screenshot(page, "zoomed-refusal");
    await expectInView(page.getByLabel("Attach the response anyway"));
    await press(page, "Shift+Tab");
    await expectFocus(page.getByLabel("Attach the response anyway"));
  },

  async focusedRow(browser) {
    const page = await openQueue(browser, 40);

    for (const viewport of [ZOOMED, NARROW, PHONE, DESKTOP]) {
      await page.setViewportSize(viewport);
      await page.getByLabel("Select order-40").click();
      for (let step = 0; step < 20; step++) {
        await press(page, "ArrowUp");
        await expectInView(focused(page));
      }
    }
  },

  async zoomedAnswers(browser) {
    const page = await open(browser, { viewport: ZOOMED });
    await signIn(page, "wrong");
    await expectInView(page.getByText("The admin token is incorrect."));
    await signIn(page);

    await listView(page, "All", 3);
    await page.getByTitle("Show details").first().click();
    await button(page, "Show the response").click();
    await expectInView(page.getByText("The body is empty."));
    await expectFocus(page.locator("#details-response"));
    await press(page, "Escape");

    await scanFor(page, "order-404, order-405");
    await expectInView(page.getByText("No record matches this list."));
  },

  async accessibility(browser) {
    const page = await open(browser);
    const expectPage = async (title) => {
      assert.equal(await page.title(), `${title} · oncegate`);
      await expectAccessible(page);
    };

    await signIn(page, "wrong");
    await waitForText(page, "The admin token is incorrect.");
    await expectPage("Sign in");

    await signIn(page);
    await expectFocus(page.getByRole("link", { name: "Overview" }));
    await page.locator("#routes article").waitFor();
    await expectPage("Overview");

    for (const [view, count] of [["Unknown", 1], ["Server errors", 1], ["All", 3]]) {
      await listView(page, view, count);
      await expectPage(`Records: ${view}`);
    }

    await page.getByTitle("Show details").first().click();
    await button(page, "Show the response").click();
    await waitForText(page, "Stored response");
    await expectAccessible(page);
    await page.locator("#details").getByRole("button", { name: "Mark as executed" }).click();
    await page.locator("#resolve").waitFor();
    await expectAccessible(page);
    await press(page, "Escape");

    await page.route(/\/report$/, (route) => route.abort());
    await goTo(page, "Overview");
    await waitForText(page, "The figures below are out of date.");
    await expectAccessible(page);
    assert.equal((await styles(page.locator(".total rect"), "fill")).length, 1, "stale bars keep their colors");
    await screenshot(page, "stale");

    await button(page, "Sign out").click();
    await signIn(page, argument);
    await listView(page, "All", 3);
    await expectAccessible(page);
  },

  async phoneAccessibility(browser) {
    const page = await openQueue(browser, 40, { viewport: PHONE });
    await expectAccessible(page);

    // The names of the records need more room than the dialog gives them.
    await prepareVerdict(page, "executed");
    assert.ok(await page.locator("#resolve-records").evaluate((list) => list.scrollHeight > list.clientHeight));
    await expectAccessible(page);
  },

  // axe checks neither borders, nor placeholders, nor forced colors.
  async colors(browser) {
    const page = await openQueue(browser, 1);
    const search = page.getByLabel("Search");

    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      const inside = await style(search, "backgroundColor");
      const outside = await style(page.locator("body"), "backgroundColor");
      expectContrast(await style(search, "color", "::placeholder"), inside, 4.5);

      for (const field of [search, page.locator("#body")]) {
        for (const background of [inside, outside]) expectContrast(await style(field, "borderTopColor"), background, 3);
      }
    }

    await page.emulateMedia({ forcedColors: "active" });
    assert.deepEqual(await styles(page.locator("[aria-current=true]"), "textDecorationLine"), ["underline"]);
    assert.deepEqual(await styles(page.locator("[aria-current=false]"), "textDecorationLine"), ["none"]);

    await goTo(page, "Overview");
    const [barColor] = await styles(page.locator(".timeline .unknown"), "fill");
    assert.equal(await style(page.locator(".key.unknown"), "backgroundColor", "::before"), barColor);
    await screenshot(page, "forced-colors");
  },

  async rareFailures(browser) {
    const page = await open(browser);

    // Every poll gets the first report, so that the bars do not move when the next minute starts.
    let report;
    await page.route(/\/report$/, async (route) => {
      report ??= await (await route.fetch()).json();
      await route.fulfill({ json: report });
    });
    await signIn(page);
    const keyColor = (name) => style(page.locator(`.key.${name}`), "backgroundColor", "::before");

    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      for (const name of ["unknown", "server-error"]) {
        const pixels = await pixelsDown(page.locator(`.timeline .${name}`).first());
        assert.ok(pixels.map((pixel) => `rgb(${pixel.join(", ")})`).includes(await keyColor(name)), `${name}: ${pixels}`);
      }

      const background = await style(page.locator(".timeline"), "backgroundColor");
      for (const outline of await styles(page.locator(".timeline rect"), "stroke")) expectContrast(outline, background, 3);
      await screenshot(page, `timeline-${colorScheme}`);
    }
  },

  async pastedList(browser) {
    const view = argument;
    const orders = Array.from({ length: 40 }, (_, index) => `order-${index + 1}`);
    const page = await open(browser, CLIPBOARD);
    const startScan = () => view !== "Unknown" && button(page, "Search").click();
    await signIn(page);
    await listView(page, view, 40);

    // The search for typed text fails.
    await page.getByLabel("Select all").check();
    await page.route(/search=order/, (route) => route.abort());
    await page.getByLabel("Search").fill("order");
    await expectNoAction(page);
    await startScan();
    await waitForText(page, "Cannot list the records");
    await expectNoAction(page);

    await page.getByLabel("Search").clear();
    await startScan();
    await waitForText(page, "0 of 40 records");

    // The search for a pasted column is pending, and the next paste stops it.
    await page.getByLabel("Select all").check();
    const resume = await holdRequests(page, /\/records\?/);
    const sent = page.waitForRequest(/\/records\?/);
    await pasteColumn(page, orders.slice(1));
    await expectNoAction(page);
    await startScan();
    const pending = await sent;
    await expectNoAction(page);
    const stopped = page.waitForEvent("requestfailed", (request) => request === pending);
    await pasteColumn(page, orders.slice(5));
    await stopped;
    resume();

    await startScan();
    await waitForText(page, "0 of 35 records");
    await prepareVerdict(page, "not executed");
    await button(page, "Mark 35 records as not executed").click();
    await waitForText(page, "Marked 35 records as not executed.");

    await pasteColumn(page, orders.slice(0, 5));
    await startScan();
    await waitForText(page, "0 of 5 records");
    await prepareVerdict(page, "executed");

    // The text changes while the last verdict is being applied, so the rows must not return.
    const lastVerdict = holdVerdict(page, 5);
    await button(page, "Mark 5 records as executed").click();
    const held = await lastVerdict;
    await press(page, "Escape");
    await page.getByLabel("Search").fill("other");
    page.on("request", (request) => /\/records\/\w+$/.test(request.url()) && violations.push("read a row again"));
    await held.continue();
    await waitForText(page, "Marked 5 records as executed.");
    assert.deepEqual(await listedReferences(page), []);
  },

  async singleReference(browser) {
    const page = await openQueue(browser, 12, CLIPBOARD);
    const search = page.getByLabel("Search");
    const expectRows = async (...references) => {
      await waitForText(page, `0 of ${references.length} record`);
      assert.deepEqual((await listedReferences(page)).sort(), references);
    };

    await search.fill("order-1");
    await expectRows("order-1", "order-10", "order-11", "order-12", "order-2");
    await prepareVerdict(page, "not executed");
    await waitForText(page, "The search for “order-1” also finds parts of references and IDs.");
    await button(page, "Cancel").click();

    await pasteColumn(page, ["order-3, order-1"]);
    await expectRows("order-1", "order-3");

    await dropText(page, "order-1");
    await expectRows("order-1");

    for (const text of [" ", "\n", "order"]) {
      await pasteColumn(page, [text]);
      await waitForText(page, "No unknown record matches this list. Only references and IDs");
      await expectNoAction(page);
    }

    await search.fill("other");
    await pasteColumn(page, ["order-1"]);
    await expectRows("order-1");
    await prepareVerdict(page, "not executed");
    assert.equal(await page.getByText("also finds parts").count(), 0);
    await button(page, "Mark 1 record as not executed").click();
    await waitForText(page, "Marked 1 record as not executed: order-1");
  },

  async copyReferences(browser) {
    const references = JSON.parse(argument);
    const page = await openQueue(browser, references.length + 1);
    const search = page.getByLabel("Search");
    assert.equal(await page.evaluate(() => typeof navigator.clipboard), "undefined");
    const copyAndPaste = async (message) => {
      await button(page, "Copy references").click();
      await page.getByText(message, { exact: true }).waitFor();
      await search.press("Control+V");
    };

    await copyAndPaste(`Copied ${references.length} references. Left out 1 record without a readable reference.`);
    await waitForText(page, `0 of ${references.length} records`);
    assert.deepEqual((await listedReferences(page)).sort(), [...references].sort());

    // None of the references may come back as `order-2`.
    for (const reference of references) {
      await search.fill(`"${reference.replaceAll('"', '""')}"`);
      await waitForText(page, "0 of 1 record");
      await copyAndPaste("Copied 1 reference.");
      await page.getByText("Copied").waitFor({ state: "hidden" });
      await waitForText(page, "0 of 1 record");
      assert.deepEqual(await listedReferences(page), [reference]);
    }
  },

  async replacedKeys(browser) {
    const page = await open(browser, CLIPBOARD);
    const warning = (count) => `The references of ${count} records could not be read, so`;
    const withTinyPages = (route) => route.continue({ url: route.request().url().replace("limit=500", "limit=1") });
    await page.route(/\/records\?/, withTinyPages);
    await signIn(page);
    await goTo(page, "Records");

    for (const [view, count] of [["Unknown", 2], ["Server errors", 30], ["All", 32]]) {
      await chooseView(page, view);
      await page.locator("#views [aria-current=true]", { hasText: view }).waitFor();

      for (const enter of [() => page.getByLabel("Search").fill("order-404"), () => pasteColumn(page, ["order-404"])]) {
        await enter();
        await press(page, "Enter");
        await waitForText(page, /No .* matches/);
        assert.equal(await page.locator("#unreadable").textContent(), `${warning(count)} a search can miss a match.`);
      }
    }

    await page.getByLabel("Search").fill("order-7");
    assert.equal(await page.getByText("could not be read").count(), 0);
    await scanFor(page, "order-7");
    assert.deepEqual(await listedReferences(page), ["order-7"]);
    await waitForText(page, warning(32));
    await screenshot(page, "unreadable-references");

    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");
    await button(page, "Mark 1 record as executed").click();
    await waitForText(page, `${warning(32)} another caller may have the same reference.`);
  },

  async readToken(browser) {
    const page = await open(browser);
    await signIn(page, argument);
    await waitForText(page, "Read-only");
    const allView = page.locator("#views [aria-current=true]", { hasText: "All" });
    await allView.waitFor();

    await goTo(page, "Overview");
    await waitForText(page, "1 unknown outcome");
    assert.doesNotMatch(await page.locator("#overview-page").innerText(), /to resolve|Review/);
    await page.reload();
    await goTo(page, "Records");
    await allView.waitFor();

    for (const [view, count] of [["Unknown", 1], ["Server errors", 1], ["All", 3]]) {
      await listView(page, view, count);
      await expectNoAction(page);
      assert.doesNotMatch(await page.locator("#records-page").innerText(), /record the result/);
      await page.getByTitle("Show details").first().click();
      await button(page, "Show the response").click();
      await waitForText(page, "Stored response: 50");
      await expectNoAction(page);
      await button(page, "Close").click();
    }
    await screenshot(page, "read-only");

    await button(page, "Sign out").click();
    await signIn(page);
    await listView(page, "All", 3);
    await waitForText(page, "0 of 2 records");
    await chooseView(page, "Unknown");
    await waitForText(page, "then record the result");
  },

  async back(browser) {
    const page = await open(browser, { timezoneId: "Asia/Tokyo" });
    const details = page.locator("#details");
    await signIn(page);
    await listView(page, "Server errors", 1);
    await scanFor(page, "order");
    await page.getByLabel("Select all").check();
    const listings = recordListings(page);
    const expectSearch = async () => {
      await details.waitFor({ state: "hidden" });
      await page.waitForURL(/#errors$/);
      await waitForText(page, "1 of 1 record selected");
      assert.equal(await page.getByLabel("Search").inputValue(), "order");
      assert.deepEqual(listings, []);
    };

    for (const leave of [() => page.goBack(), () => press(page, "Escape"), () => button(page, "Close").click()]) {
      await page.getByTitle("Show details").click();
      await details.waitFor();
      assert.match(page.url(), /#record\/[0-9a-f]{64}$/);
      await leave();
      await expectSearch();
    }

    await page.goto(`${url}/#record/${"0".repeat(64)}`);
    await waitForText(page, /No record has this ID.*released/);
    await page.goBack();
    await expectSearch();

    await page.getByTitle("Show details").click();
    await page.reload();
    await details.getByText("order-2").waitFor();
    await press(page, "Escape");
    await page.waitForURL(/#all$/);

    // Each state has its own color, and the table and the details show the same time.
    await scanFor(page, "");
    const colors = await page.locator("#rows .badge").evaluateAll((nodes) => nodes.map((node) => getComputedStyle(node).color));
    assert.equal(new Set(colors).size, 3);
    const received = page.locator("#rows time").first();
    const text = await received.textContent();
    assert.ok(text.endsWith(`${(await received.getAttribute("datetime")).slice(11, 19)} UTC`), text);
    await page.getByTitle("Show details").first().click();
    await details.getByText(text).waitFor();
  },

  async bulk(browser) {
    const page = await openQueue(browser, 50, CLIPBOARD);
    const orders = Array.from({ length: 50 }, (_, index) => `order-${index + 1}`);
    assert.deepEqual((await listedReferences(page)).sort(), orders.sort());
    await page.getByLabel("Search").fill("ORDER-5");
    await waitForText(page, "0 of 2 records");

    await page.getByLabel("Search").clear();
    // The last line is one reference, and must not select `order-2`.
    await page.evaluate((text) => navigator.clipboard.writeText(text), `${argument}\norder-99\nx",order-2\n`);
    await press(page, "Control+V");
    await waitForText(page, 'No record in this view matches order-99, x",order-2.');
    await prepareVerdict(page, "executed");
    await page.getByLabel("Status to replay").fill("201");
    await waitForText(page, "They will get status 201");
    assert.doesNotMatch(await page.locator("#resolve").innerText(), /if they have a key|request-hash/);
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
    await waitForText(page, "since it started: no request had a key.");
    assert.deepEqual(await urgentFindings(page), []);
    assert.deepEqual(await parties(page), ["Clients", "oncegate", "Redis", "API"]);
    await waitForText(page, "This route has had no request.");
    assert.deepEqual(await page.locator("#routes article > h3").allTextContents(), ["create-payment enforce"]);
    assert.equal(await page.locator(".total").count(), 0);
    await screenshot(page, "idle");
    assert.deepEqual(await page.context().storageState(), { cookies: [], origins: [] });

    const resume = await holdRequests(page, /\/records\?/);
    await goTo(page, "Records");
    await page.getByRole("status").getByText("Loading…").waitFor();
    resume();
    await waitForText(page, "There are no unknown outcomes.");

    const redisPid = Number(argument);
    process.kill(redisPid, "SIGKILL");
    await button(page, "Refresh").click();
    await waitForText(page, "Cannot list the records");
    await goTo(page, "Overview");
    await page.reload();
    await waitForText(page, "Redis: unreachable");
    assert.deepEqual(await parties(page), ["Clients", "oncegate", "Redis✕", "API"]);
    assert.equal((await urgentFindings(page)).length, 1);
    await screenshot(page, "store-down");

    await button(page, "Sign out").click();
    await page.getByLabel("Admin token").waitFor();
    assert.equal(await page.evaluate(() => sessionStorage.length), 0);
  },

  async markup(browser) {
    const page = await openQueue(browser, 1, { colorScheme: "dark" });
    assert.deepEqual(await listedReferences(page), [argument]);
    // Search box, Refresh, Copy references, select all, first row, its record ID.
    await press(page, "/", "Tab", "Tab", "Tab", "ArrowDown", "Tab", "Enter");
    await waitForText(page, "request-7");
    await screenshot(page, "details");
    await press(page, "Tab", "Enter");
    await waitForText(page, "Mark 1 record as executed?");
    assert.equal(await page.locator("body script, img[onerror]").count(), 0);
    assert.ok(!(await page.content()).includes("stored-body"));
    // The first Enter has no effect, because the reason is missing.
    await press(page, "Enter", ..."booked", "Tab", ..."201", "Tab", ...'{"id":7}', "Tab", "Tab", "Enter");
    await waitForText(page, `Marked 1 record as executed: ${argument}`);
    assert.equal(await page.locator("body script, img[onerror]").count(), 0);
  },

  async support(browser) {
    const page = await open(browser);
    const listings = recordListings(page);
    await signIn(page);
    await page.locator("[data-key=stored-server-error]", { hasText: "2 requests" }).waitFor();
    await waitForText(page, "Executed2With a stored server error2");
    await screenshot(page, "server-errors-note");
    assert.ok(!(await page.locator("#overview-page").textContent()).includes("oncegate keys"));
    await page.getByRole("link", { name: "Review the server errors" }).click();
    await page.locator("#views [aria-current=true]", { hasText: "Server errors" }).waitFor();
    await chooseView(page, "All");
    await page.getByLabel("Search").fill("order-1");
    await waitForText(page, "Choose Search");
    assert.deepEqual(listings, []);

    await scanFor(page, "order-1");
    await waitForText(page, "Read 4 records.");
    assert.deepEqual(await onlyRow(page), ["order-1\nweb\npaid", "create-payment", "Completed", "201"]);
    assert.equal(await page.locator("#rows input").count(), 0);
    const link = await page.getByTitle("Show details").getAttribute("href");
    assert.ok(!link.includes(token));

    await scanFor(page, "order-404");
    await waitForText(page, "No record matches “order-404”. Only references and IDs are searched.");
    await waitForText(page, "A refused request leaves no record");
    await screenshot(page, "empty-search");

    // A colleague opens the link in another browser.
    const colleague = await open(browser);
    const colleagueListings = recordListings(colleague);
    await colleague.goto(link);
    await signIn(colleague);
    await button(colleague, "Show the response").click();
    await waitForText(colleague, "Stored response: 201 text/html");
    const body = "<script>alert(1)</script><img src=x onerror=alert(2)>\n\\u{1b}[2J\\u{202e}paid";
    assert.equal(await colleague.locator("#details pre").textContent(), body);
    assert.equal(await colleague.locator("body script, img[onerror]").count(), 0);
    assert.equal(await button(colleague, "Mark as not executed").count(), 0);
    assert.deepEqual(colleagueListings, []);
    await screenshot(colleague, "response");

    await chooseView(page, "Server errors");
    await scanFor(page, "");
    assert.deepEqual((await listedReferences(page)).sort(), ["order-2", "order-3"]);
    await screenshot(page, "server-errors");
    const scans = listings.length;
    await page.getByLabel("Select order-2").check();
    await button(page, "Mark as not executed").click();
    await page.getByLabel("Reason").fill("checked the ledger");
    await button(page, "Mark 1 record as not executed").click();
    await waitForText(page, "Marked 1 record as not executed: order-2");
    await prepareVerdict(page, "executed");
    await button(page, "Mark 1 record as executed").click();
    await waitForText(page, "Marked as executed by an operator");
    assert.deepEqual(await listedReferences(page), ["order-3"]);
    assert.equal(listings.length, scans);

    // A declined payment cannot be marked as executed without a response.
    await chooseView(page, "All");
    await scanFor(page, "order-4");
    assert.deepEqual((await onlyRow(page)).slice(2), ["Rejected by the API", "402"]);
    await prepareVerdict(page, "executed");
    assert.ok(await page.getByLabel("Status to replay").evaluate((input) => input.validity.valueMissing));
    await button(page, "Cancel").click();

    await scanFor(page, "order-3");
    assert.deepEqual((await onlyRow(page)).slice(2), ["Marked as executed by an operator", "None"]);
  },

  async stoppedScan(browser) {
    const page = await open(browser);
    await signIn(page);
    await goTo(page, "Records");
    await waitForText(page, "There are no unknown outcomes.");
    await chooseView(page, "All");

    // A page ends after one match, and the second page never arrives.
    await page.route(/\/records\?/, (route) => {
      const url = route.request().url();
      if (!url.includes("cursor=")) route.continue({ url: url.replace("limit=500", "limit=1") });
    });
    await button(page, "Search").click();
    await waitForText(page, /^Read 1 record$/);
    assert.equal((await onlyRow(page))[2], "Completed");
    await screenshot(page, "scanning");

    await page.getByTitle("Show details").click();
    await page.locator("#details").waitFor();
    assert.equal(await button(page, "Show the response").count(), 0, "admin.show_responses is off");
    await press(page, "Escape");

    await button(page, "Stop").click();
    await waitForText(page, "The search was stopped");
    assert.equal((await onlyRow(page))[2], "Completed");

    // The page that arrives has no match, which must not be reported before the end.
    await page.getByLabel("Search").fill("order-404, order-405");
    await button(page, "Search").click();
    await waitForText(page, /^Read 1 record$/);
    await waitForText(page, "Searching…");
    await button(page, "Stop").click();
    await waitForText(page, "The search was stopped");
    assert.equal(await page.getByText("No record matches").count(), 0);
  },

  async twoOperators(browser) {
    const [first, second] = [await openQueue(browser, 1), await openQueue(browser, 1)];
    await prepareVerdict(first, "executed");
    await prepareVerdict(second, "not executed");
    await press(first, "Enter");
    await waitForText(first, "Marked 1 record as executed: order-1");
    await second.setViewportSize({ width: 320, height: 256 });
    await press(second, "Enter");
    await waitForText(second, "order-1: Your verdict was not applied");
    await waitForText(second, "oncegate keys resolve --replace");
    await waitForText(second, "There are no unknown outcomes.");
    await expectInView(second.locator("#failures"));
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
    await waitForText(page, "Marked 1 record as executed: order-1");
  },

  async overview(browser) {
    const send = (path, token, key) => {
      const headers = { Authorization: `Bearer ${token}`, "Idempotency-Key": key, "Content-Type": "application/json" };
      const body = JSON.stringify({ order_id: key });
      return fetch(`http://127.0.0.1:${argument}${path}`, { method: "POST", headers, body });
    };

    const page = await open(browser);
    await signIn(page);
    await waitForText(page, "Unknown1Rejected with outcome-unknown1");
    await page.locator("#urgent .finding", { hasText: "1 unknown outcome to resolve" }).locator("[href='#unknown']").waitFor();

    // These requests ended before the page was opened.
    await waitForText(page, "since it started: 0 of 3 protected requests got a 2xx.");
    await page.locator(".timeline rect.server-error").first().waitFor();

    // `lost` was first used with another body.
    for (const key of [..."abcdefgh", ..."abc", "lost", "lost"]) await send("/pay", "a", key);
    await waitForText(page, "Executed8With a stored server error1Replayed3Unknown1");
    await waitForText(page, "Rejected with key-reused2Rejected with outcome-unknown1");
    await waitForText(page, "4repeated requests not executed again3 got a replay1 had no response to replay");
    const colors = [
      await colorOf(page, "Executed", "executed"),
      await colorOf(page, "Replayed", "repeat"),
      await colorOf(page, "key-reused", "other"),
      await colorOf(page, /unknown/i, "unknown"),
      await colorOf(page, "stored server error", "server-error"),
    ];
    assert.equal(new Set(colors).size, colors.length);
    assert.equal(await page.getByText("If the API does not answer").count(), 0);
    await waitForText(page, "Without a key1Requests without a key had the header x-idempotency-key");
    const titles = await page.locator("#routes article > h3").allTextContents();
    assert.deepEqual(titles, ["create-payment enforce", "create-refund shadow"]);
    await waitForText(page, / · Store: redis · 127\.0\.0\.1:\d+\/0 · namespace oncegate$/);
    assert.ok(!(await page.locator("body").textContent()).includes("_defaults"));

    const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
    const light = await background();
    await page.emulateMedia({ colorScheme: "dark" });
    assert.notEqual(await background(), light);

    await send("/refund", "a", "refund");
    await send("/refund", "a", "refund");
    await page.locator("#urgent .error", { hasText: "create-refund: 1 request repeated" }).waitFor();
    await waitForText(page, /since it started: 11 of 16 protected requests got a 2xx, most recently (\d+ \w+ ){1,2}ago\.$/);
    await waitForText(page, "Enforcing create-refund would have refused 0 of 2 since the start");
    await waitForText(page, "2create-refundthe route is in shadow mode");
    assert.deepEqual(await page.locator(".answers :is(strong, span:nth-child(3))").allTextContents(), [
      ...["2", "status 422, key-reused"],
      ...["1", "status 409, outcome-unknown: an earlier attempt may have executed"],
      ...["1", "status 500, executed"],
      ...["1", "status 502, unknown"],
      ...["2", "the route is in shadow mode"],
    ]);

    // The 502 has ended, so it leaves its party's box for one line below the chart.
    const ended = page.locator("#notes .ended[data-key=server-error]");
    assert.ok((await ended.boundingBox()).height < 50);
    await page.locator("#notes [data-key=stored-server-error] [href='#errors']").waitFor();
    assert.equal(await page.locator(".party strong").count(), 0);

    const chart = page.locator("#repeats + figure");
    const legend = [
      ...["2xx or redirect to the next page", "Repeat, not executed again", "Not protected"],
      ...["Refused or other", "Unknown outcome", "Server error"],
    ];
    assert.deepEqual(await chart.locator(".key").allTextContents(), legend);
    assert.match(await chart.locator(".times").textContent(), /^(\d\d:\d\d){15}$/);
    const heights = await chart.locator("rect").evaluateAll((bars) => bars.map((bar) => bar.height.baseVal.value));
    assert.equal(heights.reduce((sum, height) => sum + height), 18);
    await page.screenshot({ path: `${screenshotDir}/overview.png`, fullPage: true, caret: "initial" });

    await expectToFitPhone(page);
    await page.screenshot({ path: `${screenshotDir}/narrow-overview.png`, fullPage: true, caret: "initial" });
  },

  async unreachable(browser) {
    const page = await open(browser);
    await signIn(page);
    await waitForText(page, "API: unreachable");
    await waitForText(page, "5All other requestsstatus 502, upstream-unreachable: ");
    assert.deepEqual(await urgentFindings(page), ["✕ api-unreachable"]);
    assert.equal(await page.getByText("Ready").count(), 0);
    await colorOf(page, "upstream-unreachable", "server-error");
    await waitForText(page, "1 request may have executed again");
    await waitForText(page, "If the API does not answer: a retry executes again");
    await screenshot(page, "api-down");

    assert.deepEqual(await page.locator("#routes article > h3").allTextContents(), ["All other requests enforce"]);

    await page.route(/\/report$/, (route) => route.abort());
    await waitForText(page, "The figures below are out of date.");
    assert.equal(await page.locator(":is(#parties, #urgent, #recent, #notes) > *").count(), 0);
  },

  async incident(browser) {
    const page = await open(browser, { viewport: PHONE });
    await signIn(page);
    await waitForText(page, "8 requests are running");

    assert.deepEqual((await urgentFindings(page)).sort(), [
      "! api-slow",
      "! api-unreachable",
      "! response-lost",
      "! unresolved",
    ]);
    assert.deepEqual(await page.locator(".party strong").allTextContents(), ["Unreachable"]);
    assert.equal(await page.getByText("health check").count(), 1);
    await screenshot(page, "narrow-incident");

    const box = (key) => page.locator(`[data-key=${key}]`).boundingBox();
    const keys = ["clients", "oncegate", "store", "api", "api-unreachable"];
    const [clients, oncegate, store, api, finding] = await Promise.all(keys.map(box));
    assert.deepEqual([clients.y, store.y, clients.x], [oncegate.y, api.y, store.x]);
    assert.ok(api.y < finding.y && finding.y + finding.height < PHONE.height);
    await expectToFitPhone(page);
  },

  async poll(browser) {
    const page = await open(browser);
    await signIn(page);
    await page.getByRole("link", { name: "Review the requests that may have run" }).focus();
    await page.locator("#headline").evaluate(({ lastChild: text }) => {
      const start = text.data.indexOf("protected");
      getSelection().setBaseAndExtent(text, start, text, start + "protected".length);
    });

    // These change the selected sentence, and add a notice above the link.
    const invalid = { method: "POST", headers: { Authorization: "Bearer a", "Idempotency-Key": "a b" } };
    for (let count = 0; count < 10; count++) await fetch(`http://127.0.0.1:${argument}/pay`, invalid);
    await waitForText(page, "0 of 11 protected requests");
    await waitForText(page, "Clients: invalid requests are refused");

    assert.equal(await page.evaluate(() => getSelection().toString()), "protected");
    assert.equal(await page.evaluate(() => document.activeElement.hash), "#unknown");
  },

  async uuid(browser) {
    const page = await openQueue(browser, 1);
    await screenshot(page, "uuid");

    const lines = await page.locator("#rows .badge").evaluate((badge) => {
      const range = new Range();
      range.selectNodeContents(badge);
      return range.getClientRects().length;
    });
    assert.equal(lines, 1);
    await expectToFitPhone(page);
  },

  async demo(browser) {
    const page = await openQueue(browser, 6, { viewport: { width: 1240, height: 702 } });
    await screenshot(page, "unknown");

    // The double clicks that oncegate has stopped are what it is for.
    await goTo(page, "Overview");
    await waitForText(page, /^\d\d came while the first was running$/);
    const repeatColor = await colorOf(page, "in-progress", "repeat");
    assert.deepEqual(await styles(page.locator("#repeats strong"), "color"), [repeatColor]);
    assert.equal(await page.locator(".answers", { hasText: "in-progress" }).count(), 0);
    await screenshot(page, "demo-overview");
    await goTo(page, "Records");

    await chooseView(page, "All");
    await scanFor(page, "order-100");
    for (const order of [1004, 1005, 1007]) await page.getByLabel(`Select order-${order}`).check();
    await screenshot(page, "all");
    await page.locator("#rows tr", { hasText: "Completed" }).first().getByTitle("Show details").click();
    await button(page, "Show the response").click();
    await waitForText(page, "Stored response: 201");
    await press(page, "Escape");
    await chooseView(page, "Unknown");
    await waitForText(page, "0 of 6 records");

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

run(scenarios);
