// Finds the records that match the text in the search box.

import { findRecord, recordPages } from "./api.js";
import { countRecords } from "./dom.js";
import { isResolvable, referenceValues } from "./record.js";

/** How many values a warning about a list names. */
const MAX_NAMED_VALUES = 20;
/** Matches one value of a list. Group 1 captures a quoted value, and group 2 a plain one. */
const LIST_VALUE = /"((?:[^"]|"")*)"|([^,\s][^,]*)/g;
const QUOTED_VALUE = /^"(?:[^"]|"")*"$/;

export const isRecordId = (query) => /^[0-9a-f]{64}$/i.test(query);

/** Returns whether the search for `query` also finds parts of references and IDs. */
export const findsParts = (query) => Boolean(query) && !isRecordId(query) && !parseList(query);

/**
 * Returns the set of values in a comma-separated list, and reverses `quote` for each. Returns null
 * if `query` is neither a list nor one quoted value.
 */
export function parseList(query) {
  if (!/,|^".*"$/.test(query)) return null;

  const values = new Set();
  for (const [, quoted, plain] of query.matchAll(LIST_VALUE)) {
    values.add(quoted?.replaceAll('""', '"') ?? plain.trim());
  }
  values.delete("");
  return values;
}

/**
 * Quotes a value as in CSV. Otherwise the reference `x,order-2` would select another client's
 * `order-2`.
 */
const quote = (value) => `"${value.replaceAll('"', '""')}"`;

/**
 * Returns the query for pasted text, which is always a list. Blank text gives an empty list,
 * because an empty query would match every record.
 */
export function pastedList(text) {
  const lines = text.split(/[\r\n]/).map((line) => line.trim());
  if (lines.length === 1 && parseList(lines[0])) return lines[0];

  const quoteOnce = (line) => (QUOTED_VALUE.test(line) ? line : quote(line));
  return lines.filter(Boolean).map(quoteOnce).join(", ") || quote("");
}

/** Returns `values` as lines of text, from which `pastedList` gets exactly the same values. */
export function copiedList(values) {
  const needsQuotes = (value) => /^["\s]|\s$/.test(value);
  return values.map((value) => `${needsQuotes(value) ? quote(value) : value}\n`).join("");
}

/** Returns the warning about `count` records whose references cannot be read, or "" for none. */
export function unreadableWarning(count, consequence) {
  if (!count) return "";
  return `The references of ${countRecords(count)} could not be read, so ${consequence}.`;
}

/**
 * Yields pages, as `recordPages` does, of the records that match both `query` and the query
 * parameters in `filter`.
 */
export async function* matchingPages(filter, query, signal) {
  // The server searches for substrings, so `order-1` would also select `order-10`. A list has whole
  // values, which are therefore compared here.
  const list = parseList(query);
  const isListed = (record) => !list || identifiers(record).some((value) => list.has(value));

  // The status costs the server another read of each record that it returns.
  const parameters = list ? filter : { ...filter, upstream_status: true };
  if (query && !list) parameters.search = query;

  const webhookByRoute = new Map();
  for await (const page of recordPages(parameters, signal)) {
    const records = [];
    for (const record of page.records.filter(isListed)) {
      const described = await withOutcome(record, signal);
      records.push(await withWebhook(described, webhookByRoute, signal));
    }
    yield { ...page, records };
  }
}

/**
 * Reads a completed record again if it was listed without a status, because a listing does not say
 * whether it was cancelled or resolved.
 */
async function withOutcome(record, signal) {
  if (record.state !== "completed" || record.upstream_status || record.problem) return record;
  return (await findRecord(record.id, signal)) ?? record;
}

/**
 * Adds the member `webhook`, which a verdict needs and a listing omits. It depends only on the
 * route, so one record of each route is read.
 */
async function withWebhook(record, webhookByRoute, signal) {
  if (!isResolvable(record)) return record;

  const webhook = webhookByRoute.get(record.route) ?? (await findRecord(record.id, signal))?.webhook;
  webhookByRoute.set(record.route, webhook);
  return { ...record, webhook };
}

/**
 * Returns the values by which a list can select `record`. The request ID and the trace ID are not
 * among them, because one that equals another record's reference would get that record's verdict.
 */
function identifiers(record) {
  return [record.id, record.stamp, record.path, ...referenceValues(record)];
}

/**
 * Names the values in `list` that do not match exactly one of `records`. Clients choose references,
 * so one value can match the records of several callers.
 */
export function listWarning(list, records) {
  const matchCounts = new Map();
  for (const record of records) {
    for (const value of new Set(identifiers(record))) {
      const count = matchCounts.get(value) ?? 0;
      matchCounts.set(value, count + 1);
    }
  }

  const ambiguous = [...list].filter((value) => matchCounts.get(value) > 1);
  const unmatched = [...list].filter((value) => !matchCounts.has(value));
  return nameValues("Several records match", ambiguous) + nameValues("No record in this view matches", unmatched);
}

/** Returns a sentence that starts with `label` and names `values`, or "" if there are none. */
function nameValues(label, values) {
  if (!values.length) return "";

  const named = values.slice(0, MAX_NAMED_VALUES).join(", ");
  const omitted = values.length - MAX_NAMED_VALUES;
  const more = omitted > 0 ? ` and ${omitted} more` : "";
  return `${label} ${named}${more}. `;
}
