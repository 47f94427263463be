// Orders from express/checkout.js in Chromium, and returns to the confirmation in every way that a browser offers.
//
// Each line of input is a JSON object with the `url` of a basket. The reply lists each confirmation that was shown.

const readline = require("node:readline");
const { launch } = require("../browser");

async function orderAndReturn(page, url) {
  const seen = [];
  const readConfirmation = async () => seen.push(await page.textContent("h1"));

  await page.goto(url);
  await page.click("button");
  await readConfirmation();

  await page.reload();
  await readConfirmation();

  await page.goBack();
  await page.goForward();
  await readConfirmation();

  await page.click("a");
  await page.waitForURL("**/health");
  await page.goBack();
  await readConfirmation();

  await page.reload();
  await readConfirmation();

  // A second click on the old form has no validator, unlike the reload before it.
  await page.goBack();
  await page.click("button");
  await readConfirmation();

  return seen.join(", ");
}

async function main() {
  const browser = await launch();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const page = await browser.newPage();
    console.log(await orderAndReturn(page, JSON.parse(line).url));
    await page.close();
  }
  await browser.close();
}

main();
