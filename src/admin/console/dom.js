// Builds DOM nodes. Strings always become text nodes, never markup.

export const byId = (id) => document.getElementById(id);

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

export function element(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

export function svgElement(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/**
 * Fills the notice with this `id`, and scrolls to it unless it is empty. Use this for every answer
 * to an action, because the operator may be far down a list or have a small window. Moving the
 * focus can scroll too, so do that first.
 */
export function showNotice(id, ...children) {
  byId(id).replaceChildren(...children);
  byId(id).scrollTop = 0;
  byId(id).scrollIntoView({ block: "nearest" });
}

/** Splits `text` into nodes, with the parts between backticks as code. */
export function withCode(text) {
  return text.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));
}

export const capitalized = (text) => text.replace(/^(?!oncegate)./, (letter) => letter.toUpperCase());

/** Returns the nodes of a phrase from the report, as a sentence. */
export const sentence = (text) => withCode(`${capitalized(text)}.`);

const escapeCharacter = (character) => `\\u{${character.codePointAt(0).toString(16)}}`;

/**
 * Shows text from a client. Invisible characters are escaped, because they could disguise one value
 * as another.
 */
export function untrusted(text) {
  return element("bdi", {}, text.replace(/[\p{Cc}\p{Cf}]/gu, escapeCharacter));
}

/** Like `untrusted`, for a block of text that keeps its line breaks and tabs. */
export function untrustedBlock(text) {
  const visible = text.replace(/(?!\r?\n|\t)[\p{Cc}\p{Cf}]/gu, escapeCharacter);
  return element("pre", { tabindex: 0 }, visible);
}

/**
 * Puts `text` on the clipboard after a click on `button`, and returns whether the browser allowed
 * it. `navigator.clipboard` would not do, because plain HTTP has it only on a loopback address.
 */
export function copyText(text, button) {
  const source = element("textarea", { readonly: "" }, text);
  button.after(source);
  source.select();
  const isCopied = document.execCommand("copy");

  source.remove();
  button.focus();
  return isCopied;
}

/** The route name under which the admin API reports the requests that match no route. */
const DEFAULTS = "_defaults";

/** Returns the name under which a route is shown. */
export const routeLabel = (name) => (name === DEFAULTS ? "All other requests" : name);

export function pluralize(count, noun) {
  return `${count.toLocaleString()} ${noun}${count === 1 ? "" : "s"}`;
}

export const countRecords = (count) => pluralize(count, "record");

const RELATIVE_TIME = new Intl.RelativeTimeFormat("en");
const SECOND = { name: "second", seconds: 1 };
const LARGER_UNITS = [
  { name: "day", seconds: 86400 },
  { name: "hour", seconds: 3600 },
  { name: "minute", seconds: 60 },
];

/** Shows an RFC 3339 timestamp as, for example, "5 minutes ago". `now` is in Unix milliseconds. */
export function relativeTime(timestamp, now = Date.now()) {
  // The negation turns an age of zero into -0, which is formatted as the past.
  const seconds = -(now - Date.parse(timestamp)) / 1000;
  const unit = LARGER_UNITS.find((larger) => Math.abs(seconds) >= larger.seconds) ?? SECOND;

  const text = RELATIVE_TIME.format(Math.trunc(seconds / unit.seconds), unit.name);
  return element("time", { datetime: timestamp, title: timestamp }, text);
}

/** Returns, for example, "90 seconds" or "24 hours". It rounds down. */
export function durationText(milliseconds) {
  const seconds = milliseconds / 1000;
  const unit = LARGER_UNITS.find((larger) => seconds >= 2 * larger.seconds) ?? SECOND;
  return pluralize(Math.floor(seconds / unit.seconds), unit.name);
}

/** Shows an RFC 3339 timestamp in UTC, as the report, the log and `oncegate keys` do. */
export function absoluteTime(timestamp) {
  const text = new Date(timestamp).toISOString().replace(/T(.{8}).*/, " $1 UTC");
  return element("time", { datetime: timestamp, title: timestamp }, text);
}
