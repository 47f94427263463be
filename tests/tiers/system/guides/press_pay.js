// Opens the checkout page of docs/guides/write-a-client.md in Chromium, presses "Pay", and prints what the page shows.
//
// Usage: node press_pay.js VISITS [LABEL=VALUE...]

const { launch } = require("../../compat/browser");

async function main([visits, ...fields]) {
  const browser = await launch();
  const page = await browser.newPage();

  for (let visit = 0; visit < Number(visits); visit++) {
    await page.goto("http://127.0.0.1:8000");
    for (const [label, value] of fields.map((field) => field.split("="))) {
      await page.getByLabel(label).fill(value);
    }

    await page.getByRole("button", { name: "Pay" }).click();
    console.log(await page.locator("#result", { hasNotText: "Paying" }).textContent());
  }
  await browser.close();
}

main(process.argv.slice(2));
