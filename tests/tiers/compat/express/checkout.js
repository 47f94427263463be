// A shop that answers its form with a page instead of a redirect. Usage: node checkout.js PORT
//
// The form's `kind` chooses the headers of that page, and is also the customer's session.

const express = require("express");

const MODIFIED = { "Last-Modified": "Wed, 01 Jan 2025 00:00:00 GMT" };

/** Express adds a weak `ETag` unless there is one already, or the handler calls `end`. */
const KINDS = {
  "weak-etag": (response, page) => response.send(page),
  "strong-etag": (response, page) => response.set("ETag", '"order"').send(page),
  "last-modified": (response, page) => response.set(MODIFIED).type("html").end(page),
  both: (response, page) => response.set(MODIFIED).send(page),
};

const app = express();
const orders = {};

app.get("/health", (request, response) => response.send("ok"));
app.get("/orders", (request, response) => response.json(orders));

app.get("/basket/:kind", ({ params: { kind } }, response) => {
  response.cookie("sessionid", kind).send(
    `<form method="post" action="/checkout/preview/">
      <input type="hidden" name="kind" value="${kind}"><button>Order</button>
    </form>`,
  );
});

app.post("/checkout/preview/", express.urlencoded(), ({ body: { kind } }, response) => {
  orders[kind] = (orders[kind] ?? 0) + 1;
  KINDS[kind](response, `<h1>Order ${orders[kind]}</h1><a href="/health">Continue</a>`);
});

app.listen(Number(process.argv[2]), "127.0.0.1");
