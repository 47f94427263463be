// The list of unknown records. It never refreshes by itself, so rows do not move while the operator selects them.

import { recordPages } from "./api.js";
import { byId, countRecords, element, relativeTime, routeLabel, showRows, untrusted } from "./dom.js";
import { cause, displayName, references, shortId, showDetails } from "./record.js";
import { confirmResolution } from "./resolve.js";

/** No further page is loaded once this many records match. */
const ROW_LIMIT = 1000;
const SEARCH_DELAY_MS = 200;
const EXPIRY_WARNING_MS = 3_600_000;

const search = byId("search");

/** The listed records, each with its `checkbox`. */
let rows = [];
/** Identifies the latest load, so that a slow earlier one cannot overwrite its result. */
let latestLoad = 0;

export async function loadQueue(delayMs = 0) {
  const load = ++latestLoad;
  const isCurrent = () => load === latestLoad;
  show({ placeholder: "Loading…" });
  await new Promise((done) => setTimeout(done, delayMs));
  if (!isCurrent()) return;
  const state = await findRecords(search.value.trim(), isCurrent).catch((error) => ({
    error: `Cannot list the records: ${error.message}`,
  }));
  if (isCurrent()) show(state);
}

const identifiers = (record) =>
  [record.id, record.stamp, record.path, record.request_id, record.trace_id, ...Object.values(record.references ?? {})];

/** Quotes a value as in CSV. Otherwise the reference `x,order-2` would select another client's `order-2`. */
const quote = (value) => (/[,"]/.test(value) ? `"${value.replaceAll('"', '""')}"` : value);

function parseList(query) {
  const unquote = ([, quoted, plain]) => quoted?.replaceAll('""', '"') ?? plain.trim();
  return new Set([...query.matchAll(/"((?:[^"]|"")+)"|([^,\s][^,]*)/g)].map(unquote));
}

/** A query with commas is a list of whole values. As substrings, `order-1` would also select `order-10`. */
async function findRecords(query, isCurrent) {
  const list = query.includes(",") && parseList(query);
  const found = new Map();
  let isPartial = false;
  for await (const page of recordPages({ state: "unknown", ...(query && !list && { search: query }) })) {
    for (const record of page.records) {
      if (!list || identifiers(record).some((value) => list.has(value))) found.set(record.id, record);
    }
    isPartial = Boolean(page.cursor);
    if (found.size >= ROW_LIMIT || !isCurrent()) break;
  }
  const records = [...found.values()].sort((a, b) => Date.parse(a.since) - Date.parse(b.since));
  if (!records.length) {
    const hint = list ? " Put double quotes around a reference that contains a comma." : "";
    return { placeholder: query ? `No unknown record matches this search.${hint}` : "There are no unknown outcomes." };
  }
  if (isPartial) return { records, warning: "There may be more records. Resolve these first, or narrow the search." };
  return { records, warning: list ? listWarning(list, records) : "" };
}

/** Clients choose references, so one value can match the records of several callers. */
function listWarning(list, records) {
  const matches = new Map();
  for (const value of records.flatMap((record) => [...new Set(identifiers(record))])) {
    matches.set(value, (matches.get(value) ?? 0) + 1);
  }
  const describe = (label, test) => {
    const values = [...list].filter(test);
    const more = values.length > 20 ? ` and ${values.length - 20} more` : "";
    return values.length ? `${label} ${values.slice(0, 20).join(", ")}${more}. ` : "";
  };
  return (
    describe("Several records match", (value) => matches.get(value) > 1) +
    describe("No unknown record matches", (value) => !matches.has(value))
  );
}

function show({ records = [], placeholder = "", warning = "", error = "" }) {
  byId("queue-placeholder").textContent = placeholder;
  byId("queue-warning").textContent = warning;
  byId("queue-error").textContent = error;
  byId("queue-table").hidden = !records.length;
  rows = records.map((record) => ({
    record,
    checkbox: element("input", { type: "checkbox", "aria-label": `Select ${displayName(record)}` }),
  }));
  showRows(byId("queue-rows"), rows.map(tableRow));
  updateSelection();
}

function tableRow({ record, checkbox }) {
  const details = element("button", { class: "link", title: "Show details" }, shortId(record));
  details.addEventListener("click", async () => {
    const choice = await showDetails(record);
    if (choice) confirmResolution([record], choice === "executed");
  });
  const muted = (text) => element("span", { class: "muted" }, text);
  const lines = references(record).map(([source, value]) => element("div", { title: source }, untrusted(value)));
  if (!lines.length) {
    const title = record.problem ?? "Set `reference` on the route to store an order ID";
    const text = record.problem ? "Cannot be decrypted" : untrusted(record.path ?? "None");
    lines.push(element("span", { class: "muted", title }, text));
  }
  const expiresSoon = Date.parse(record.expires_at) - Date.now() < EXPIRY_WARNING_MS;
  return element(
    "tr",
    {},
    element("td", {}, checkbox),
    element("td", {}, ...lines),
    element("td", {}, muted(record.method ?? ""), ` ${routeLabel(record.route)}`),
    element("td", {}, cause(record)),
    element("td", {}, relativeTime(record.since)),
    element("td", { class: expiresSoon ? "error" : "" }, relativeTime(record.expires_at)),
    element("td", {}, details),
  );
}

const selectedRecords = () => rows.filter((row) => row.checkbox.checked).map((row) => row.record);

function updateSelection() {
  const count = selectedRecords().length;
  byId("selection").textContent = rows.length ? `${count} of ${countRecords(rows.length)} selected` : "";
  byId("select-all").checked = count > 0 && count === rows.length;
  byId("select-all").indeterminate = count > 0 && count < rows.length;
  byId("selected-executed").disabled = byId("selected-not-executed").disabled = count === 0;
}

byId("queue-table").addEventListener("change", ({ target }) => {
  if (target === byId("select-all")) for (const row of rows) row.checkbox.checked = target.checked;
  updateSelection();
});
byId("queue-table").addEventListener("keydown", (event) => {
  const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
  const row = event.target.closest("tr");
  if (!step || !row) return;
  event.preventDefault();
  row.closest("table").rows[row.rowIndex + step]?.querySelector("input").focus();
});
byId("selected-executed").addEventListener("click", () => confirmResolution(selectedRecords(), true));
byId("selected-not-executed").addEventListener("click", () => confirmResolution(selectedRecords(), false));
byId("refresh").addEventListener("click", () => loadQueue());

search.addEventListener("input", () => loadQueue(SEARCH_DELAY_MS));
// Turn a pasted spreadsheet column into a list. The browser would replace its line breaks with spaces.
search.addEventListener("paste", (event) => {
  const text = event.clipboardData.getData("text");
  if (!text.includes("\n")) return;
  event.preventDefault();
  search.setRangeText(text.split(/\r?\n/).map(quote).join(", "), search.selectionStart, search.selectionEnd, "end");
  loadQueue();
});

addEventListener("keydown", (event) => {
  if (event.key !== "/" || byId("unknown-page").hidden || event.target.closest("dialog, #search")) return;
  event.preventDefault();
  search.focus();
  search.select();
});
addEventListener("resolved", () => {
  search.focus();
  loadQueue();
});
