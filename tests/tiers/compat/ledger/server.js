// Appends the query of each request to the ledger. Usage: node server.js PORT

const fs = require("node:fs");
const http = require("node:http");

const server = http.createServer((request, response) => {
  request.resume().on("end", () => {
    fs.appendFileSync(process.env.LEDGER, `${request.url.split("?")[1]}\n`);
    response.statusCode = 201;
    response.end("paid");
  });
});
server.listen(Number(process.argv[2]), "127.0.0.1");
