// Opens every page of the built site in Chromium at three widths. Fails on a script error, on a diagram or a warning
// that is not drawn, and on anything that needs horizontal scrolling.
//
// Usage: node check.js BOOK_DIR. `docs/site/build --check-layout` installs the packages and runs it.

const fs = require("node:fs");
const path = require("node:path");
const { pathToFileURL } = require("node:url");
const { launch } = require("../../tests/tiers/compat/browser.js");

const BOOK = process.argv[2];
const WIDTHS = [1280, 768, 360];

/** Runs in the page. Returns the start of the text of each element that is wider than its box. */
async function findClipped() {
  await document.fonts.ready;
  // Resize observers run after the first of these frames.
  await new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve)));
  return [...document.querySelectorAll("main, pre, pre > code, .table-wrapper")]
    .filter((element) => element.scrollWidth > element.clientWidth + 1)
    .map((element) => element.textContent.trim().slice(0, 60));
}

async function main() {
  const summary = fs.readFileSync(path.join(__dirname, "summary.txt"), "utf8");
  const browser = await launch();
  try {
    const page = await browser.newPage();
    const fail = (message) => {
      console.error(`${page.url()}: ${message}`);
      process.exitCode = 1;
    };
    page.on("pageerror", (error) => fail(error.message));
    for (const width of WIDTHS) {
      // A page decides whether to open its sidebar when it loads, so each width needs its own visit.
      await page.setViewportSize({ width, height: 800 });
      for (const [, name] of summary.matchAll(/\]\((.+)\.md\)/g)) {
        await page.goto(pathToFileURL(path.join(BOOK, `${name}.html`)).href);
        await page.waitForFunction(() => !document.querySelector(".mermaid:not(:has(svg))"));
        const unrendered = page.locator("blockquote", { hasText: "[!" });
        if (await unrendered.count()) fail("a warning is shown as a plain quotation");
        for (const text of await page.evaluate(findClipped)) fail(`cut off at ${width} px: ${JSON.stringify(text)}`);
      }
    }
  } finally {
    await browser.close();
  }
}

main();
