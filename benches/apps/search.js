// Repeats a search under "All" in the console, and prints its durations and rows as JSON.
//
//   node search.js URL TOKEN TEXT

/* global requestAnimationFrame */

const path = require("node:path");

const { launch } = require(path.join(__dirname, "../../tests/tiers/compat/browser.js"));

const ROUNDS = 5;

/** @type {(url: string, token: string, text: string) => Promise<void>} */
async function main(url, token, text) {
  await using browser = await launch();
  const page = await browser.newPage();

  await page.goto(`${url}#all`);
  await page.getByLabel("Admin token").fill(token);
  await page.keyboard.press("Enter");

  const seconds = [];
  for (let round = 0; round < ROUNDS; round++) {
    await page.getByLabel("Search").clear();
    await page.getByLabel("Search").fill(text);

    const started = performance.now();
    await page.keyboard.press("Enter");
    await page.getByText("The search has finished.").waitFor();
    // The second frame starts after the rows have been drawn.
    await page.evaluate(() => new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve))));
    seconds.push((performance.now() - started) / 1000);
  }

  const references = await page.locator("#rows .lead").allTextContents();
  console.log(JSON.stringify({ seconds, references }));
}

main(process.argv[2], process.argv[3], process.argv[4]);
