// An application that was set up for one proxy in front of it. Usage: node server.js PORT

const express = require("express");
const { rateLimit } = require("express-rate-limit");

const app = express();
app.set("trust proxy", 1);

app.post("/limited", rateLimit({ limit: 1, windowMs: 3_600_000, message: "limited" }), (request, response) => {
  response.send(request.ip);
});

app.all("/page", (request, response) => response.send("<p>An order</p>".repeat(1000)));

app.get("/health", (request, response) => response.send("ok"));

let bookings = 0;
app.get("/bookings", (request, response) => response.json(bookings));
app.post("/webhooks/stripe", express.json(), (request, response) => {
  bookings++;
  if (request.body.id === "evt_drop") {
    request.socket.destroy();
  } else {
    response.send("booked");
  }
});

app.listen(Number(process.argv[2]), "127.0.0.1");
