// Lets a script ask the test for a fault. `Network::run` in ../parse.rs lists the requests.

const { once } = require("node:events");

/** Prints `request`, and waits until the test has carried it out. */
async function ask(request) {
  console.log(request);
  await once(process.stdin.resume(), "data");
  process.stdin.pause();
}

module.exports = { ask };
