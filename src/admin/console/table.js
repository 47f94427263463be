// The table of records, and the selection of its rows.

import {
  absoluteTime,
  byId,
  copyText,
  countRecords,
  element,
  pluralize,
  routeLabel,
  showNotice,
  untrusted,
} from "./dom.js";
import { copiedList } from "./list.js";
import {
  displayName,
  isResolvable,
  recordUrl,
  referenceValues,
  references,
  shortId,
  stateBadge,
  statusText,
} from "./record.js";

const EXPIRY_WARNING_MS = 3_600_000;

/**
 * The rows, with the exact matches first, and otherwise the oldest. Each has its `record`, its
 * `node`, and a `checkbox` if resolvable.
 */
let rows = [];
/** Whether the search has read its last page. Until then, an exact match may be missing. */
let isComplete = false;

export const listedRecords = () => rows.map((row) => row.record);

export const focusRow = ({ id }) => rows.find((row) => row.record.id === id)?.node.focus();

/** `isPartial` marks a record that has the searched text only as a part of a reference or ID. */
const comesAfter = (record, other) =>
  record.isPartial === other.isPartial ? record.since > other.since : record.isPartial;

/** Adds a row for each of `records` that has none yet. The other rows keep their selection. */
export function addRows(records) {
  for (const record of records) {
    if (rows.some((row) => row.record.id === record.id)) continue;

    const row = newRow(record);
    const later = rows.findIndex((other) => comesAfter(other.record, record));
    byId("rows").insertBefore(row.node, rows[later]?.node ?? null);
    rows.splice(later < 0 ? rows.length : later, 0, row);
  }
  updateSelection();
}

export function markRowsComplete() {
  isComplete = true;
  byId("matches").textContent = matchSummary();
}

export function removeRows() {
  rows = [];
  isComplete = false;
  byId("rows").replaceChildren();
  updateSelection();
}

/**
 * Takes a map from IDs to records, and replaces the row of each ID in place. A null removes the row.
 * Returns the node of the row that follows the last of them, or else of the last row, if any.
 */
export function replaceRows(replacements) {
  const last = rows.findLastIndex((row) => replacements.has(row.record.id));
  const next = rows[last + 1];

  rows = rows.flatMap((row) => {
    if (!replacements.has(row.record.id)) return [row];

    const record = replacements.get(row.record.id);
    const newRows = record ? [newRow({ ...record, isPartial: row.record.isPartial })] : [];
    const hasFocus = row.node.contains(document.activeElement);
    row.node.replaceWith(...newRows.map(({ node }) => node));
    if (hasFocus) newRows[0]?.node.focus({ preventScroll: true });
    return newRows;
  });
  updateSelection();

  return (next ?? rows.at(-1))?.node;
}

function newRow(record) {
  const attributes = { type: "checkbox", "aria-label": `Select ${displayName(record)}` };
  const checkbox = isResolvable(record) ? element("input", attributes) : null;

  const timeLeft = Date.parse(record.expires_at) - Date.now();
  const isUrgent = record.state === "unknown" && timeLeft < EXPIRY_WARNING_MS;

  // An unreadable record has neither a route nor times.
  const expiry = record.expires_at ? absoluteTime(record.expires_at) : "";
  const urgency = isUrgent ? element("div", {}, "Within an hour") : "";
  const node = element(
    "tr",
    { tabindex: -1, class: record.isPartial ? "partial" : "" },
    element("td", {}, checkbox ?? ""),
    element("td", {}, ...referenceLines(record)),
    element("td", { class: "route" }, routeLabel(record.route ?? "")),
    element("td", {}, stateBadge(record)),
    element("td", {}, statusText(record) ?? element("span", { class: "muted" }, "None")),
    element("td", {}, record.since ? absoluteTime(record.since) : "", originalLine(record)),
    element("td", { class: isUrgent ? "error" : "" }, expiry, urgency),
    element("td", {}, detailsLink(record)),
  );

  // A narrow screen shows these labels instead of the headings.
  const headings = byId("records-table").querySelectorAll("th");
  for (const cell of node.cells) cell.dataset.label = headings[cell.cellIndex].textContent;

  return { record, node, checkbox };
}

const originalLine = ({ original_since }) =>
  original_since ? element("div", { class: "muted" }, "Original: ", absoluteTime(original_since)) : "";

/** Returns one node per reference, or a substitute if the record has no readable reference. */
function referenceLines(record) {
  const lines = references(record).map(([source, value], index) =>
    element("div", { class: index ? "muted" : "lead", title: source }, untrusted(value)),
  );
  if (lines.length) return lines;

  const title = record.problem ?? "Set `reference` on the route to store an order ID";
  const text = record.problem ? "Cannot be read" : untrusted(record.path ?? "None");
  return [element("span", { class: "muted", title }, text)];
}

function detailsLink(record) {
  const attributes = { class: "link", title: "Show details", href: recordUrl(record) };
  return element("a", attributes, shortId(record));
}

const selectableRows = () => rows.filter((row) => row.checkbox);
export const selectedRecords = () => rows.filter((row) => row.checkbox?.checked).map((row) => row.record);

export function selectAll(isSelected) {
  for (const row of selectableRows()) row.checkbox.checked = isSelected;
  updateSelection();
}

/** Returns the first reference of each row that has one. */
const leadReferences = () => rows.flatMap((row) => referenceValues(row.record).slice(0, 1));

/** Says which rows are exact matches, unless all are. */
function matchSummary() {
  const partial = rows.filter((row) => row.record.isPartial).length;
  const exact = rows.length - partial;

  if (!partial) return "";
  if (!exact && !isComplete) return "The rows so far have the text only as a part of a reference or ID.";
  if (!exact) return "No row is an exact match. Each has the text only as a part of a reference or ID.";
  const first = exact === 1 ? "row is an exact match" : `${pluralize(exact, "row")} are exact matches`;
  return `The first ${first}. The rest have the text only as a part of a reference or ID.`;
}

function updateSelection() {
  const count = selectedRecords().length;
  const selectable = selectableRows().length;
  const summary = `${count} of ${countRecords(selectable)} selected`;

  byId("records-table").hidden = !rows.length;
  byId("copy").hidden = !leadReferences().length;
  byId("copied").textContent = "";
  byId("matches").textContent = matchSummary();
  byId("selection").textContent = selectable ? summary : "";
  byId("select-all").hidden = !selectable;
  byId("select-all").checked = count > 0 && count === selectable;
  byId("select-all").indeterminate = count > 0 && count < selectable;

  for (const button of [byId("selected-executed"), byId("selected-not-executed")]) {
    button.hidden = !selectable;
    button.disabled = count === 0;
  }
}

byId("records-table").addEventListener("change", ({ target }) => {
  if (target === byId("select-all")) selectAll(target.checked);
  else updateSelection();
});

// The arrow keys move the focus to the previous or next row.
byId("records-table").addEventListener("keydown", (event) => {
  const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
  const row = event.target.closest("tr");
  // Space would scroll a row that has the focus out of sight.
  if (event.key === " " && event.target === row) event.preventDefault();
  if (!step || !row) return;

  event.preventDefault();
  const neighbor = row.closest("table").rows[row.rowIndex + step];
  neighbor?.querySelector("input, a").focus();
});

byId("copy").addEventListener("click", ({ target }) => {
  const values = leadReferences();
  const omitted = rows.length - values.length;

  let message = `Copied ${pluralize(values.length, "reference")}.`;
  if (omitted) message += ` Left out ${countRecords(omitted)} without a readable reference.`;

  const isCopied = copyText(copiedList(values), target);
  byId("copied").className = `notice ${isCopied && !omitted ? "success" : "warning"}`;
  showNotice("copied", isCopied ? message : "The browser did not allow the page to copy.");
});
