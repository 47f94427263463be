// The script's side of outages.rs.

const readline = require("node:readline");

const replies = readline.createInterface({ input: process.stdin })[Symbol.asyncIterator]();

/** Waits until the test has caused or ended a fault, such as "stop API". */
exports.ask = async function ask(fault) {
  console.log(fault);
  await replies.next();
};

/** Runs each scenario in turn, and prints what they returned. */
exports.run = async function run(scenarios) {
  const seen = {};
  for (const [name, scenario] of Object.entries(scenarios)) {
    seen[name] = await scenario();
  }
  process.stdout.write(`${JSON.stringify(seen)}\n`, () => process.exit());
};
