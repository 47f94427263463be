// The shop of ../visit.rs, on Express with express-session. Usage: node express_shop.js PORT

const { randomUUID } = require("node:crypto");
const { appendFileSync } = require("node:fs");
const express = require("express");
const session = require("express-session");

const app = express();
app.use(express.json());
app.use(session({ secret: "used-only-by-the-tests", resave: false, saveUninitialized: false }));

const requireLogin = (req, res, next) => (req.session.userId ? next() : res.sendStatus(401));

app.get("/health", (req, res) => res.end());

app.post("/login", (req, res) => {
  if (req.body.password !== "password") return res.sendStatus(401);
  req.session.regenerate(() => {
    req.session.userId = req.body.username;
    res.sendStatus(204);
  });
});

app.post("/logout", (req, res) => req.session.destroy(() => res.sendStatus(204)));

app.get("/me", requireLogin, (req, res) => res.json({ id: req.session.userId }));

app.post("/api/payments", requireLogin, (req, res) => {
  if (!/^\d{5}$/.test(req.body.postcode)) return res.status(400).json({ error: "postcode" });
  if (req.body.card === "declined") return res.status(402).json({ error: "declined" });

  const payment = { id: randomUUID(), user: req.session.userId, order_id: req.body.order_id };
  appendFileSync(`${process.env.SHOP_DIR}/payments`, `${JSON.stringify(payment)}\n`);
  res.status(201).json(payment);
});

app.listen(Number(process.argv[2]), "127.0.0.1");
