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

const UNITS = [
  { name: "day", milliseconds: 86_400_000 },
  { name: "hour", milliseconds: 3_600_000 },
  { name: "minute", milliseconds: 60_000 },
  { name: "second", milliseconds: 1000 },
  { name: "millisecond", milliseconds: 1 },
];

/**
 * Returns, for example, "24 hours" or "2 hours 50 minutes". It never rounds, because an operator may
 * either wait for that time to end, or rely on it to last.
 */
export function durationText(milliseconds) {
  const parts = [];
  let rest = milliseconds;
  for (const unit of UNITS.filter((unit) => milliseconds >= 2 * unit.milliseconds)) {
    const count = Math.floor(rest / unit.milliseconds);
    if (count) parts.push(pluralize(count, unit.name));
    rest %= unit.milliseconds;
  }
  return parts.join(" ") || pluralize(milliseconds, "millisecond");
}

/**
 * Shows an RFC 3339 timestamp in UTC, as the report, the log and `oncegate keys` do. Unlike "in 2
 * hours", that stays true on a page that is not refreshed.
 */
export function absoluteTime(timestamp) {
  const [date, time] = new Date(timestamp).toISOString().split(/[T.]/);
  const parts = [element("span", {}, date), " ", element("span", {}, `${time} UTC`)];
  return element("time", { datetime: timestamp, title: timestamp }, ...parts);
}
