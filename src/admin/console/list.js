// A list of whole values in the search box, and the records that it selects.
//
// A value selects the records that have it exactly. Only if there are none does it select those
// that have it in another case or with other invisible characters, or whose ID it names, because
// `aB1` and `Ab1` can be two orders.

import { referenceValues, shortId } from "./record.js";

/** How many values a warning about a list names. */
const MAX_NAMED_VALUES = 20;
/** Matches one value of a list. Group 1 captures a quoted value, and group 2 a plain one. */
const LIST_VALUE = /"((?:[^"]|"")*)"|([^,\s][^,]*)/g;
const QUOTED_VALUE = /^"(?:[^"]|"")*"$/;
/** Captures an ID or its start, alone or as the error page prints it after a problem type. */
const NAMED_ID = /^(?:(?:Reference:\s*)?[a-z-]+\s+(?=\w{64}$))?([0-9a-f]{12,64})$/i;

/**
 * Returns the set of values in a comma-separated list, and reverses `quote` for each. Returns null
 * if `query` is neither a list nor one quoted value.
 * @type {(query: string) => Set<string> | null}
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
 * @type {(value: string) => string}
 */
export const quote = (value) => `"${value.replaceAll('"', '""')}"`;

/**
 * Returns the query for pasted text, which is always a list. Blank text gives an empty list,
 * because an empty query would match every record.
 * @type {(text: string) => string}
 */
export function pastedList(text) {
  const lines = text.split(/[\r\n]/).map((line) => line.trim());
  if (lines.length === 1 && parseList(lines[0])) return lines[0];

  /** @type {(line: string) => string} */
  const quoteOnce = (line) => (QUOTED_VALUE.test(line) ? line : quote(line));
  return lines.filter(Boolean).map(quoteOnce).join(", ") || quote("");
}

/**
 * Returns `values` as lines of text, from which `pastedList` gets exactly the same values.
 * @type {(values: string[]) => string}
 */
export function copiedList(values) {
  /** @type {(value: string) => boolean} */
  const needsQuotes = (value) => /^["\s]|\s$/.test(value);
  return values.map((value) => `${needsQuotes(value) ? quote(value) : value}\n`).join("");
}

/**
 * Returns the values by which a list can select `record`. The request ID and the trace ID are not
 * among them, because one that equals another record's reference would get that record's verdict.
 * @type {(record: ListedRecord) => (string | undefined)[]}
 */
function identifiers(record) {
  return [record.id, record.stamp, record.path, ...referenceValues(record)];
}

/**
 * Mail and chat programs add characters such as a zero-width space to the text that they display.
 * @type {(text: string) => string}
 */
const visiblePart = (text) => text.replaceAll(/\p{Default_Ignorable_Code_Point}/gu, "").trim();
/** @type {(text: string) => string} */
const fold = (text) => visiblePart(text).toUpperCase();
/** @type {(value: string) => string | undefined} */
const namedId = (value) => NAMED_ID.exec(visiblePart(value))?.[1].toLowerCase();
/** @type {(value: string, record: ListedRecord) => boolean} */
const namesId = (value, record) =>
  Boolean(namedId(value)) && record.id.startsWith(/** @type {string} */ (namedId(value)));

/**
 * Returns the values of `list` that `record` has exactly.
 * @type {(list: Set<string>, record: ListedRecord) => string[]}
 */
export const exactMatches = (list, record) =>
  /** @type {string[]} */ ([...new Set(identifiers(record))]).filter((value) => list.has(value));

/**
 * Returns a function that gives the values of `list` that a record has loosely, or that name its ID.
 * @type {(list: Set<string>) => (record: ListedRecord) => string[]}
 */
export function looseMatcher(list) {
  const byText = Map.groupBy(list, fold);
  // A value without a visible character must not match every record that lacks a stamp or a path.
  byText.delete("");
  const byShortId = Map.groupBy([...list].filter(namedId), (value) => shortId({ id: namedId(value) }));

  return (record) => {
    const texts = identifiers(record).flatMap((value) => byText.get(fold(value ?? "")) ?? []);
    const ids = byShortId.get(shortId(record))?.filter((value) => namesId(value, record)) ?? [];
    return [...new Set([...texts, ...ids])];
  };
}

/**
 * Returns the values of `list` that none of `records` has exactly.
 * @type {(list: Set<string>, records: ListedRecord[]) => Set<string>}
 */
export function withoutExactMatch(list, records) {
  const matched = new Set(records.flatMap((record) => exactMatches(list, record)));
  return new Set([...list].filter((value) => !matched.has(value)));
}

/**
 * Names the values in `list` that do not match exactly one of `records`. Clients choose references,
 * so one value can match the records of several callers.
 * @type {(list: Set<string>, records: ListedRecord[]) => string}
 */
export function listWarning(list, records) {
  const looseMatches = looseMatcher(withoutExactMatch(list, records));
  const matches = records.flatMap((record) => [...exactMatches(list, record), ...looseMatches(record)]);
  const matchesByValue = Map.groupBy(matches, (value) => value);

  const ambiguous = [...list].filter((value) => /** @type {number} */ (matchesByValue.get(value)?.length) > 1);
  const unmatched = [...list].filter((value) => !matchesByValue.has(value));
  return (
    nameValues("Several records match", ambiguous) +
    nameValues("No record in this view matches", unmatched) +
    otherCaseWarning(list, records)
  );
}

/**
 * Names the values in `list` that have selected one of `records` only by ignoring case and
 * invisible characters.
 * @type {(list: Set<string>, records: ListedRecord[]) => string}
 */
export function otherCaseWarning(list, records) {
  const looseMatches = looseMatcher(list);
  const values = records
    .filter((record) => !exactMatches(list, record).length)
    .flatMap((record) => looseMatches(record).filter((value) => !namesId(value, record)));

  const label = "Check that these are the same orders, because invisible characters or upper and lower case differ:";
  return nameValues(label, [...new Set(values)]);
}

/**
 * Returns a sentence that starts with `label` and names `values`, or "" if there are none.
 * @type {(label: string, values: string[]) => string}
 */
function nameValues(label, values) {
  if (!values.length) return "";

  const named = values.slice(0, MAX_NAMED_VALUES).join(", ");
  const omitted = values.length - MAX_NAMED_VALUES;
  const more = omitted > 0 ? ` and ${omitted} more` : "";
  return `${label} ${named}${more}. `;
}
