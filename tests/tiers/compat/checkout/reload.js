// A customer sends a form in Chromium, reads the next page, and reloads it. See ../checkout.rs.
//
// Usage: node reload.js FORM_URL. It prints the heading of both pages.

const { launch } = require("../browser");

async function reload() {
  const browser = await launch();
  try {
    const page = await browser.newPage();
    await page.goto(process.argv[2]);

    await Promise.all([page.waitForEvent("load"), page.click("button")]);
    console.log(await page.textContent("h1"));

    // Chromium requests an icon some time after the load. No event shows that it will not.
    await page.waitForTimeout(2000);
    await page.reload();
    console.log(await page.textContent("h1"));
  } finally {
    await browser.close();
  }
}

void reload();
