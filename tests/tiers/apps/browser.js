// The browser side of browser.rs. Usage: node browser.js SCENARIO URL PASSWORD SUBJECT. Prints what it saw as JSON.

const assert = require("node:assert/strict");
const crypto = require("node:crypto");
const fs = require("node:fs");
const http = require("node:http");
const { launch } = require("../compat/browser.js");

const [scenario, url, password, subject] = process.argv.slice(2);

/** Logs in and fills in the form for a new issue. */
async function openForm(context, origin) {
  const page = await context.newPage();
  await page.goto(`${origin}/projects/shop/issues/new`);
  await page.locator("#username").fill("client0");
  await page.locator("#password").fill(password);
  await page.locator("#login-submit").click();
  await page.waitForURL(`${origin}/projects/shop/issues/new`);
  await page.locator("#issue_subject").fill(subject);
  return page;
}

const submit = (page) => page.locator("#issue-form input[name=commit]").click({ noWaitAfter: true });
const isSubmission = (method, path) => method === "POST" && path.endsWith("/projects/shop/issues");

/** Creates an issue with a 20 MB attachment, and downloads that again. */
async function upload(context) {
  const failures = [];
  context.on("response", (response) => response.status() >= 400 && failures.push(response.url()));
  const page = await openForm(context, url);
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

/**
 * Submits the form once through an HTTP/1.1 relay that closes the connection instead of passing on the response. When
 * Chromium gives up, the relay recovers and the page is reloaded once.
 */
async function resend(context, { otherTab }) {
  let [isDropping, posts] = [true, 0];
  const relay = http.createServer({ keepAliveTimeout: 0 }, (request, response) => {
    const { method, headers } = request;
    posts += isSubmission(method, request.url);
    const forwarded = http.request(url + request.url, { method, headers }, (answer) => {
      if (isDropping && isSubmission(method, request.url)) {
        answer.on("end", () => request.socket.destroy()).resume();
      } else {
        answer.pipe(response.writeHead(answer.statusCode, answer.rawHeaders));
      }
    });
    request.pipe(forwarded);
  });
  await new Promise((resolve) => relay.listen(0, "127.0.0.1", resolve));
  const origin = `http://127.0.0.1:${relay.address().port}`;

  const page = await openForm(context, origin);
  const errorPage = page.waitForEvent("load");
  await submit(page);
  await errorPage;
  assert.match(page.url(), /^chrome-error:/);
  isDropping = false;
  if (otherTab) await (await context.newPage()).goto(`${origin}/projects`);
  const response = await page.reload();
  const shows = response.ok() ? await page.locator(".subject h3").textContent() : (await response.json()).type;
  return { posts, shows };
}

const scenarios = {
  upload,
  resend: (context) => resend(context, { otherTab: false }),
  "resend-after-other-tab": (context) => resend(context, { otherTab: true }),
};

(async () => {
  const browser = await launch();
  try {
    const context = await browser.newContext({ ignoreHTTPSErrors: true });
    context.setDefaultTimeout(120_000);
    console.log(JSON.stringify(await scenarios[scenario](context)));
  } finally {
    await browser.close();
  }
  process.exit();
})();
