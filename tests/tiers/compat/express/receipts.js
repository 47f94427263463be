// Runs a printed handler, whose mail vendor refuses every receipt. Usage: node receipts.js PORT STATUS HANDLER

const axios = require("axios");
const express = require("express");

const [port, status, handler] = process.argv.slice(2);
const app = express().use(express.json());

let charges = 0;
const charge = async () => ({ id: `pay_${++charges}` });
const sendReceipt = (payment) => axios.post(`http://127.0.0.1:${port}/vendor`, payment);
new Function("app", "charge", "sendReceipt", handler)(app, charge, sendReceipt);

app.post("/vendor", (request, response) => response.sendStatus(Number(status)));
app.get("/charges", (request, response) => response.json(charges));

app.listen(Number(port), "127.0.0.1");
