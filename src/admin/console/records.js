// The list of unknown records. It never refreshes by itself, so rows do not move while the operator
// selects them.

import { recordPages } from "./api.js";
import {
  byId,
  countRecords,
  element,
  relativeTime,
  routeLabel,
  showRows,
  untrusted,
} from "./dom.js";
import { cause, displayName, references, referenceValues, shortId, showDetails } from "./record.js";
import { confirmResolution } from "./resolve.js";

/** No further page is loaded once this many records match. */
const ROW_LIMIT = 1000;
const SEARCH_DELAY_MS = 200;
const EXPIRY_WARNING_MS = 3_600_000;
/** How many values a warning about a list names. */
const MAX_NAMED_VALUES = 20;
/** Matches one value of a list. Group 1 captures a quoted value, and group 2 a plain one. */
const LIST_VALUE = /"((?:[^"]|"")+)"|([^,\s][^,]*)/g;

const search = byId("search");

/** The listed records, each with its `checkbox`. */
let rows = [];
/** Identifies the latest load, so that a slow earlier one cannot overwrite its result. */
let latestLoad = 0;

/** Lists the unknown records that match the search, after `delayMs` without another call. */
export async function loadQueue(delayMs = 0) {
  latestLoad += 1;
  const load = latestLoad;
  const isCurrent = () => load === latestLoad;

  show({ placeholder: "Loading…" });
  await new Promise((resolve) => setTimeout(resolve, delayMs));
  if (!isCurrent()) return;

  let state;
  try {
    state = await findRecords(search.value.trim(), isCurrent);
  } catch (error) {
    state = { error: `Cannot list the records: ${error.message}` };
  }
  if (isCurrent()) show(state);
}

/** Returns the values by which a list can select `record`. */
function identifiers(record) {
  const { id, stamp, path, request_id, trace_id } = record;
  return [id, stamp, path, request_id, trace_id, ...referenceValues(record)];
}

/**
 * Quotes a value as in CSV. Otherwise the reference `x,order-2` would select another client's
 * `order-2`.
 */
function quote(value) {
  if (!/[,"]/.test(value)) return value;
  return `"${value.replaceAll('"', '""')}"`;
}

/** Returns the set of values in a comma-separated list, and reverses `quote` for each. */
function parseList(query) {
  const values = new Set();
  for (const [, quoted, plain] of query.matchAll(LIST_VALUE)) {
    values.add(quoted ? quoted.replaceAll('""', '"') : plain.trim());
  }
  return values;
}

/** Searches the unknown records for `query`, and returns the argument for `show`. */
async function findRecords(query, isCurrent) {
  // A query with commas is a list of whole values, which this page compares itself. The server
  // searches for substrings, so `order-1` would also select `order-10`.
  const list = query.includes(",") ? parseList(query) : null;
  const filter = { state: "unknown" };
  if (query && !list) filter.search = query;

  const found = new Map();
  let isPartial = false;
  for await (const page of recordPages(filter)) {
    for (const record of page.records) {
      const isSelected = !list || identifiers(record).some((value) => list.has(value));
      if (isSelected) found.set(record.id, record);
    }

    isPartial = Boolean(page.cursor);
    if (found.size >= ROW_LIMIT || !isCurrent()) break;
  }

  const records = [...found.values()];
  records.sort((one, other) => Date.parse(one.since) - Date.parse(other.since));

  if (!records.length) return { placeholder: emptyPlaceholder(query, list) };
  if (isPartial) {
    const warning = "There may be more records. Resolve these first, or narrow the search.";
    return { records, warning };
  }
  return { records, warning: list ? listWarning(list, records) : "" };
}

function emptyPlaceholder(query, list) {
  if (!query) return "There are no unknown outcomes.";

  const hint = list ? " Put double quotes around a reference that contains a comma." : "";
  return `No unknown record matches this search.${hint}`;
}

/**
 * Names the values in `list` that do not match exactly one of `records`. Clients choose references,
 * so one value can match the records of several callers.
 */
function listWarning(list, records) {
  const matchCounts = new Map();
  for (const record of records) {
    for (const value of new Set(identifiers(record))) {
      const count = matchCounts.get(value) ?? 0;
      matchCounts.set(value, count + 1);
    }
  }

  const ambiguous = [...list].filter((value) => matchCounts.get(value) > 1);
  const unmatched = [...list].filter((value) => !matchCounts.has(value));
  return (
    nameValues("Several records match", ambiguous) +
    nameValues("No unknown record matches", unmatched)
  );
}

/** Returns a sentence that starts with `label` and names `values`, or "" if there are none. */
function nameValues(label, values) {
  if (!values.length) return "";

  const named = values.slice(0, MAX_NAMED_VALUES).join(", ");
  const omitted = values.length - MAX_NAMED_VALUES;
  const more = omitted > 0 ? ` and ${omitted} more` : "";
  return `${label} ${named}${more}. `;
}

function show({ records = [], placeholder = "", warning = "", error = "" }) {
  byId("queue-placeholder").textContent = placeholder;
  byId("queue-warning").textContent = warning;
  byId("queue-error").textContent = error;
  byId("queue-table").hidden = !records.length;

  rows = records.map((record) => ({ record, checkbox: selectionCheckbox(record) }));
  showRows(byId("queue-rows"), rows.map(tableRow));
  updateSelection();
}

function selectionCheckbox(record) {
  return element("input", { type: "checkbox", "aria-label": `Select ${displayName(record)}` });
}

function tableRow({ record, checkbox }) {
  const method = element("span", { class: "muted" }, record.method ?? "");
  const expiresSoon = Date.parse(record.expires_at) - Date.now() < EXPIRY_WARNING_MS;

  return element(
    "tr",
    {},
    element("td", {}, checkbox),
    element("td", {}, ...referenceLines(record)),
    element("td", {}, method, ` ${routeLabel(record.route)}`),
    element("td", {}, cause(record)),
    element("td", {}, relativeTime(record.since)),
    element("td", { class: expiresSoon ? "error" : "" }, relativeTime(record.expires_at)),
    element("td", {}, detailsButton(record)),
  );
}

/** Returns one node per reference, or a substitute if the record has no readable reference. */
function referenceLines(record) {
  const pairs = references(record);
  if (pairs.length) {
    return pairs.map(([source, value]) => element("div", { title: source }, untrusted(value)));
  }

  const title = record.problem ?? "Set `reference` on the route to store an order ID";
  const text = record.problem ? "Cannot be decrypted" : untrusted(record.path ?? "None");
  return [element("span", { class: "muted", title }, text)];
}

function detailsButton(record) {
  const button = element("button", { class: "link", title: "Show details" }, shortId(record));
  button.addEventListener("click", async () => {
    const choice = await showDetails(record);
    if (choice) confirmResolution([record], choice === "executed");
  });
  return button;
}

const selectedRecords = () => rows.filter((row) => row.checkbox.checked).map((row) => row.record);

function updateSelection() {
  const count = selectedRecords().length;
  const summary = `${count} of ${countRecords(rows.length)} selected`;

  byId("selection").textContent = rows.length ? summary : "";
  byId("select-all").checked = count > 0 && count === rows.length;
  byId("select-all").indeterminate = count > 0 && count < rows.length;
  byId("selected-executed").disabled = count === 0;
  byId("selected-not-executed").disabled = count === 0;
}

byId("queue-table").addEventListener("change", ({ target }) => {
  if (target === byId("select-all")) {
    for (const row of rows) row.checkbox.checked = target.checked;
  }
  updateSelection();
});

// The arrow keys move the focus to the checkbox of the previous or next row.
byId("queue-table").addEventListener("keydown", (event) => {
  const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
  const row = event.target.closest("tr");
  if (!step || !row) return;

  event.preventDefault();
  const neighbor = row.closest("table").rows[row.rowIndex + step];
  neighbor?.querySelector("input").focus();
});

byId("selected-executed").addEventListener("click", () =>
  confirmResolution(selectedRecords(), true),
);
byId("selected-not-executed").addEventListener("click", () =>
  confirmResolution(selectedRecords(), false),
);
byId("refresh").addEventListener("click", () => loadQueue());

search.addEventListener("input", () => loadQueue(SEARCH_DELAY_MS));

// A pasted spreadsheet column becomes a list. The browser would replace its line breaks with
// spaces.
search.addEventListener("paste", (event) => {
  const text = event.clipboardData.getData("text");
  if (!text.includes("\n")) return;

  event.preventDefault();
  const list = text.split(/\r?\n/).map(quote).join(", ");
  search.setRangeText(list, search.selectionStart, search.selectionEnd, "end");
  loadQueue();
});

// The slash key moves the focus to the search field.
addEventListener("keydown", (event) => {
  if (event.key !== "/" || byId("unknown-page").hidden) return;
  if (event.target.closest("dialog, #search")) return;

  event.preventDefault();
  search.focus();
  search.select();
});

addEventListener("resolved", () => {
  search.focus();
  loadQueue();
});
