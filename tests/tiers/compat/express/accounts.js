// A site that was set up for one proxy in front of it, which ends TLS. Usage: node accounts.js PORT

const express = require("express");
const { rateLimit } = require("express-rate-limit");
const session = require("express-session");

const app = express();
app.set("trust proxy", 1);

const withSession = (secure) => session({ secret: "test", resave: false, saveUninitialized: true, cookie: { secure } });

app.get("/health", (request, response) => response.send("ok"));

app.all("/client", ({ ip, protocol, host }, response) => response.send(`${ip} ${protocol}://${host}`));

// With "auto", the cookie is `Secure` only over HTTPS.
app.get("/basket", withSession("auto"), (request, response) => response.send("empty"));

// With `true`, there is no cookie unless the request used HTTPS.
app.post("/login", withSession(true), (request, response) => response.send("welcome"));

app.post("/reset", ({ protocol, host }, response) => response.send(`${protocol}://${host}/reset/token`));

const attempts = rateLimit({ limit: 2, windowMs: 3_600_000, skipSuccessfulRequests: true });
app.post("/password", attempts, express.urlencoded(), (request, response) => {
  response.sendStatus(request.body.password === "right" ? 200 : 401);
});

app.get("/local", (request, response) => response.sendStatus(request.ip === "127.0.0.1" ? 200 : 403));

app.listen(Number(process.argv[2]), "127.0.0.1");
