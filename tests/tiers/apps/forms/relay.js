// An HTTP relay that can hold a response back or lose it.

const { once } = require("node:events");
const http = require("node:http");
const { setTimeout: sleep } = require("node:timers/promises");

class Relay {
  /** While this is set, every connection closes when the response to a POST arrives. */
  losesResponses = false;
  #hold = null;
  #started = 0;
  #ended = 0;

  constructor(port, target) {
    this.port = port;
    this.server = http.createServer({ keepAliveTimeout: 0 }, (request, response) => {
      const { method, headers } = request;
      this.server.emit(method);
      this.#started++;
      response.on("close", () => this.#ended++);

      const forwarded = http.request(target + request.url, { method, headers, agent: false });
      forwarded.on("response", (answer) => this.#respond(request, answer, response));
      forwarded.on("error", () => response.destroy());
      response.on("close", () => forwarded.destroy());
      request.pipe(forwarded);
    });
  }

  async start() {
    await once(this.server.listen(this.port, "127.0.0.1"), "listening");
    this.url = `http://127.0.0.1:${this.server.address().port}`;
  }

  /** Closes every connection and refuses new ones, as a process that has crashed does. */
  stop() {
    this.server.close();
    this.server.closeAllConnections();
  }

  /** Waits until no request has been open for half a second. */
  async idle() {
    let ended;
    do {
      ended = this.#ended;
      await sleep(500);
    } while (this.#started > ended);
  }

  /** Waits until a POST arrives. */
  nextPost() {
    return once(this.server, "POST");
  }

  /** Waits for the response to the next navigation with this method, and returns a function that passes it on. */
  hold(method) {
    return new Promise((resolve) => (this.#hold = { method, resolve }));
  }

  #respond({ method, headers }, answer, response) {
    // The target closes its connection, but the client's stays open.
    delete answer.headers.connection;
    const pass = () => answer.pipe(response.writeHead(answer.statusCode, answer.headers));

    if (this.losesResponses && method === "POST") {
      this.server.closeAllConnections();
    } else if (this.#hold?.method === method && headers["sec-fetch-mode"] === "navigate") {
      this.#hold.resolve(pass);
      this.#hold = null;
    } else {
      pass();
    }
  }
}

module.exports = { Relay };
