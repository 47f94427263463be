// What a browser and a shop's page add to each request: cookies, a CSRF token or a bearer token, and a key.

const { randomUUID } = require("node:crypto");

/** These differ between any two responses, or describe only the connection. */
const VARYING_HEADERS = ["connection", "date", "etag", "host", "keep-alive", "transfer-encoding", "x-runtime"];

class Browser {
  cookies = new Map();
  /** The page's scripts send these with each request. */
  headers = {};
  /** Describes each response that has arrived, without the values that are random. */
  responses = [];
  isOffline = false;
  #afterLoss;

  constructor(origin) {
    this.origin = origin;
  }

  /** Discards the next response, and calls `afterLoss` before the request fails. */
  loseNextResponse(afterLoss) {
    this.#afterLoss = afterLoss;
  }

  /** Sends one of the page's own requests, which must succeed, and returns its JSON, if any. */
  async call(method, path, body) {
    const headers = { Accept: "application/json" };
    if (method === "POST") {
      Object.assign(headers, { "Content-Type": "application/json", "Idempotency-Key": randomUUID() });
    }

    const response = await this.fetch(path, { method, headers, body: JSON.stringify(body) });
    const text = await response.text();
    if (!response.ok) throw new Error(`${method} ${path}: ${response.status} ${text}`);
    return text && JSON.parse(text);
  }

  /** Acts as a page's `fetch` with `redirect: "error"`, but chooses the credential itself. */
  async fetch(path, { method, headers, body }) {
    if (this.isOffline) throw new TypeError("offline");

    headers = new Headers({ ...headers, "User-Agent": "Mozilla/5.0" });
    headers.delete("Authorization");
    Object.entries(this.headers).forEach(([name, value]) => headers.set(name, value));
    if (method !== "GET") headers.set("Origin", this.origin);
    if (this.cookies.size) headers.set("Cookie", [...this.cookies].map((pair) => pair.join("=")).join("; "));

    const response = await fetch(this.origin + path, { method, headers, body, redirect: "manual" });
    const text = await response.clone().text();

    const afterLoss = this.#afterLoss;
    this.#afterLoss = undefined;
    if (afterLoss) {
      await afterLoss();
      throw new TypeError("connection reset");
    }

    this.#storeCookies(response);
    this.responses.push(`${method} ${path}: ${this.#describe(response, text)}`);
    if (response.status >= 300 && response.status < 400) throw new TypeError("redirect");
    return response;
  }

  #storeCookies(response) {
    for (const cookie of response.headers.getSetCookie()) {
      const [, name, value] = cookie.match(/^([^=]+)=([^;]*)/);
      if (value) this.cookies.set(name, value);
      else this.cookies.delete(name);
    }
  }

  #describe(response, text) {
    const mask = (value) => value.replaceAll(this.origin, "").replace(/[\w.-]{32,}/g, "RANDOM");
    const headers = [...response.headers]
      .filter(([name]) => !VARYING_HEADERS.includes(name))
      .map(([name, value]) => `${name}: ${name === "set-cookie" ? value.split("=")[0] : mask(value)}`);

    return [response.status, ...headers, mask(text)].join(" | ");
  }
}

module.exports = { Browser };
