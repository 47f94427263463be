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
 * Shows text from a client. Invisible characters are escaped, because they could disguise one value
 * as another.
 */
export function untrusted(text) {
  const escape = (character) => `\\u{${character.codePointAt(0).toString(16)}}`;
  return element("bdi", {}, text.replace(/[\p{Cc}\p{Cf}]/gu, escape));
}

/** The route name under which the admin API reports the requests that match no route. */
const DEFAULTS = "_defaults";

/** Returns the name under which a route is shown. */
export const routeLabel = (name) => (name === DEFAULTS ? "All other requests" : name);

/**
 * Fills a table's `body`. Each cell gets its column's heading as a label, which a narrow screen
 * shows instead.
 */
export function showRows(body, rows) {
  const headings = body.closest("table").tHead.rows[0].cells;
  for (const row of rows) {
    for (const cell of row.cells) cell.dataset.label = headings[cell.cellIndex].textContent;
  }
  body.replaceChildren(...rows);
}

export function countRecords(count) {
  const noun = count === 1 ? "record" : "records";
  return `${count.toLocaleString()} ${noun}`;
}

const RELATIVE_TIME = new Intl.RelativeTimeFormat("en");
const SECOND = { name: "second", seconds: 1 };
const LARGER_UNITS = [
  { name: "day", seconds: 86400 },
  { name: "hour", seconds: 3600 },
  { name: "minute", seconds: 60 },
];

/** Shows an RFC 3339 timestamp as, for example, "5 minutes ago". */
export function relativeTime(timestamp) {
  const seconds = (Date.parse(timestamp) - Date.now()) / 1000;
  const unit = LARGER_UNITS.find((larger) => Math.abs(seconds) >= larger.seconds) ?? SECOND;

  const text = RELATIVE_TIME.format(Math.trunc(seconds / unit.seconds), unit.name);
  return element("time", { datetime: timestamp, title: timestamp }, text);
}
