// Sends one request twice with Newman, and prints each status and Idempotency-Status. See postman.rs.
//
// Usage: postman.js URL BODY, where BODY is the JSON of a request body in a Postman collection.

const assert = require("node:assert");
const newman = require("newman");

const [url, body] = process.argv.slice(2);
const header = [
  { key: "Authorization", value: "Bearer alice" },
  { key: "Idempotency-Key", value: "8e03978e40d543e8bc936894a57f9324" },
];
const collection = { item: [{ request: { method: "POST", url, header, body: JSON.parse(body) } }] };

newman.run({ collection, iterationCount: 2 }).on("request", (error, { request, response }) => {
  assert.ifError(error);
  assert(request.headers.has("Postman-Token"));
  console.log(response.code, response.headers.get("Idempotency-Status"));
});
