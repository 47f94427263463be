// Finds the records that match the text in the search box.

import { findRecord, recordPages } from "./api.js";
import { countRecords } from "./dom.js";
import { exactMatches, looseMatcher, parseList, withoutExactMatch } from "./list.js";
import { isResolvable } from "./record.js";

/** The most records that a search lists although they match only in part. More rows are slow to draw. */
export const MAX_PARTIAL_MATCHES = 100;

export const isRecordId = (query) => /^[0-9a-f]{64}$/i.test(query);

/** Returns whether the search for `query` also finds parts of references and IDs. */
export const findsParts = (query) => Boolean(query) && !isRecordId(query) && !parseList(query);

/** Returns the warning about `count` records whose references cannot be read, or "" for none. */
export function unreadableWarning(count, consequence) {
  if (!count) return "";
  return `The references of ${countRecords(count)} could not be read, so ${consequence}.`;
}

/**
 * Yields pages, as `recordPages` does, of the records that match both `query` and the query
 * parameters in `filter`. Each record says whether its match `isPartial`, and a page says if it
 * `omitsPartialMatches`. The last page says if a list `isOneValue`.
 */
export async function* matchingPages(filter, query, signal) {
  // The server searches for substrings, so `order-1` would also select `order-10`. A list has whole
  // values, which are therefore compared here.
  const list = parseList(query);

  // The status costs the server another read of each record that it returns.
  const parameters = list ? filter : { ...filter, upstream_status: true };
  if (query && !list) parameters.search = query;
  const pages = limitPartialMatches(parameters, signal);

  const detailsByRoute = new Map();
  for await (const page of list ? selectedByList(list, query, pages) : pages) {
    const records = [];
    const exactCount = page.records.length - page.partial_matches;
    for (const [index, record] of page.records.entries()) {
      const described = await withRouteRules(await withOutcome(record, signal), detailsByRoute, signal);
      records.push({ ...described, isPartial: index >= exactCount });
    }
    yield { ...page, records };
  }
}

/**
 * Like `recordPages`, with at most `MAX_PARTIAL_MATCHES`. It goes on to the last page, because any of
 * them can have an exact match.
 */
async function* limitPartialMatches(parameters, signal) {
  let room = MAX_PARTIAL_MATCHES;
  let cursor;
  for await (const page of recordPages(parameters, signal)) {
    const excess = page.partial_matches - room;
    if (excess > 0) {
      // The partial matches are at the end of a page.
      yield { ...page, records: page.records.slice(0, -excess), partial_matches: room, omitsPartialMatches: true };
      cursor = page.cursor;
      break;
    }

    yield page;
    room -= page.partial_matches;
  }
  if (!cursor) return;

  yield* recordPages({ ...parameters, exact: true, cursor }, signal);
}

/**
 * Yields `pages` with only the records that `list` selects. The loose matches come with the last
 * page, because any page can have an exact match that rules them out.
 *
 * The list `isOneValue` if it selects nothing, but a record has all of `query`, such as `Smith, Jo`.
 * The list comes first, so that a client cannot choose a reference that hides an operator's list.
 */
async function* selectedByList(list, query, pages) {
  const looseMatches = looseMatcher(list);
  const wholeMatches = looseMatcher(new Set([query]));
  let hasWholeMatch = false;
  const isExact = (record) => exactMatches(list, record).length > 0;
  const candidates = [];

  for await (const page of pages) {
    const matching = page.records.filter((record) => looseMatches(record).length);
    candidates.push(...matching);
    hasWholeMatch ||= page.records.some((record) => wholeMatches(record).length);

    const records = matching.filter(isExact);
    if (!page.cursor) {
      const remainingMatches = looseMatcher(withoutExactMatch(list, candidates));
      records.push(...candidates.filter((record) => !isExact(record) && remainingMatches(record).length));
    }
    yield { ...page, records, isOneValue: !page.cursor && !candidates.length && hasWholeMatch };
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
 * Adds the members that a verdict needs and a listing omits. They depend only on the route, so one
 * record of each route is read.
 */
async function withRouteRules(record, detailsByRoute, signal) {
  if (!isResolvable(record)) return record;

  const details = detailsByRoute.get(record.route) ?? (await findRecord(record.id, signal));
  detailsByRoute.set(record.route, details);
  return { ...record, webhook: details?.webhook, keyless: details?.keyless, partly_keyless: details?.partly_keyless };
}
