// Orders from express/checkout.js in Chromium, and returns to the confirmation in every way that a browser offers.
//
// Each line of input is a JSON object with the `url` of a basket. With `isCutOff`, the network loses the end of the
// first confirmation. The reply lists each confirmation that was shown.

const { once } = require("node:events");
const net = require("node:net");
const readline = require("node:readline");
const { launch } = require("../browser");

/** Returns `url` with the port of a relay, which closes the connection in the middle of the first confirmation. */
async function throughFaultyNetwork(url) {
  const relayed = new URL(url);
  const { hostname, port } = relayed;
  let hasCut = false;

  const relay = net.createServer((browser) => {
    const shop = net.connect(port, hostname);
    browser.on("error", () => shop.destroy()).pipe(shop);
    shop.on("error", () => browser.destroy()).on("end", () => browser.end());

    shop.on("data", (bytes) => {
      const link = bytes.indexOf("<a ");
      if (hasCut || link < 0) {
        browser.write(bytes);
        return;
      }
      hasCut = true;
      browser.end(bytes.subarray(0, link));
      shop.destroy();
    });
  });
  await once(relay.listen(0, hostname).unref(), "listening");

  relayed.port = relay.address().port;
  return relayed.href;
}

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

async function orderAndReloadCutOffPage(page, url) {
  await page.goto(await throughFaultyNetwork(url));
  await page.click("button");
  const confirmation = await page.textContent("h1");

  // After a request with `Range`, Chromium leaves the page blank, also without oncegate.
  await page.reload({ waitUntil: "commit" });
  return confirmation;
}

async function main() {
  const browser = await launch();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const page = await browser.newPage();
    const { url, isCutOff } = JSON.parse(line);
    console.log(await (isCutOff ? orderAndReloadCutOffPage : orderAndReturn)(page, url));
    await page.close();
  }
  await browser.close();
}

main();
