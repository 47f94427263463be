// The browser side of browser.rs. Usage: node browser.js URL PASSWORD SUBJECT. Prints what it saw as JSON.

const assert = require("node:assert/strict");
const crypto = require("node:crypto");
const fs = require("node:fs");
const { launch } = require("../compat/browser.js");

const [url, password, subject] = process.argv.slice(2);

/** Logs in and fills in the form for a new issue. */
async function openForm(context) {
  const page = await context.newPage();
  await page.goto(`${url}/projects/shop/issues/new`);
  await page.locator("#username").fill("client0");
  await page.locator("#password").fill(password);
  await page.locator("#login-submit").click();
  await page.waitForURL(`${url}/projects/shop/issues/new`);
  await page.locator("#issue_subject").fill(subject);
  return page;
}

const submit = (page) => page.locator("#issue-form input[name=commit]").click({ noWaitAfter: true });
const isSubmission = (method, path) => method === "POST" && path.endsWith("/projects/shop/issues");

/** Creates an issue with a 20 MB attachment, and downloads that again. */
async function upload(context) {
  const failures = [];
  context.on("response", (response) => response.status() >= 400 && failures.push(response.url()));
  const page = await openForm(context);
  const buffer = crypto.randomBytes(20_000_000);
  await page.locator("input[type=file]").setInputFiles({ name: "a.bin", mimeType: "application/octet-stream", buffer });
  await page.waitForFunction(() => document.querySelector(".attachments_fields input.token")?.value);
  const submitted = page.waitForResponse((response) => isSubmission(response.request().method(), response.url()));
  await submit(page);
  await page.waitForURL(/\/issues\/\d+$/);
  const [download] = await Promise.all([page.waitForEvent("download"), page.locator("a.icon-download").click()]);
  assert.ok(buffer.equals(fs.readFileSync(await download.path())), "the attachment has changed");
  assert.deepEqual(failures, []);
  return { url: page.url(), status: await (await submitted).headerValue("idempotency-status") };
}

(async () => {
  const browser = await launch();
  try {
    const context = await browser.newContext({ ignoreHTTPSErrors: true });
    context.setDefaultTimeout(120_000);
    console.log(JSON.stringify(await upload(context)));
  } finally {
    await browser.close();
  }
  process.exit();
})();
