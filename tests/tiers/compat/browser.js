// Launches the Chromium on PATH with playwright-core.

const fs = require("node:fs");
const path = require("node:path");
const { chromium } = require("playwright-core");

const NAMES = ["chromium", "chromium-browser", "google-chrome"];

/** Returns a headless Playwright `Browser` with an empty profile. The caller must close it. */
function launch() {
  const directories = process.env.PATH.split(path.delimiter);
  const executablePath = NAMES.flatMap((name) => directories.map((dir) => path.join(dir, name))).find(fs.existsSync);
  if (!executablePath) {
    throw new Error(`none of ${NAMES.join(", ")} is on PATH; tests/run --install installs Chromium`);
  }
  // Playwright already disables background networking. The resolver rule keeps all other traffic on this machine.
  // The browser takes `remote.test` for another host, so plain HTTP is not a secure context there.
  const loopbackOnly =
    "--host-resolver-rules=MAP remote.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost";
  const args = ["--disable-gpu", "--disable-quic", "--no-proxy-server", loopbackOnly];
  return chromium.launch({ executablePath, args });
}

module.exports = { launch };
