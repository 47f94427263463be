// Finds out what has become of a record whose verdict got no clear answer.

import { findRecord, storedToken } from "./api.js";
import { isLaterAttempt } from "./batch.js";
import { byId } from "./dom.js";
import { hasChanged, isResolvable, recordUrl } from "./record.js";
import { listedRecords, replaceRows } from "./table.js";

const READ_INTERVAL_MS = 2000;

const NOT_READ = "The record will be read again as soon as possible. What you entered is kept.";
const UNCHANGED = "The record is unchanged so far, so you can try again. What you entered is kept.";

/**
 * The sentences that report on the watched records, by ID.
 * @type {Map<string, Text>}
 */
const reports = new Map();

/**
 * Returns a sentence about the `listed` record, and keeps both it and the record's row up to date.
 * @type {(listed: ListedRecord) => Text}
 */
export function watchRecord(listed) {
  const report = new Text(NOT_READ);
  reports.set(listed.id, report);

  readUntilChanged(listed, report);
  return report;
}

/**
 * One read is not enough. An instance or a store that was stalled can answer it first, and apply
 * the verdict afterwards.
 * @type {(listed: ListedRecord, report: Text) => Promise<void>}
 */
async function readUntilChanged(listed, report) {
  const hasRow = () => listedRecords().some((row) => row.id === listed.id && !hasChanged(row, listed));
  const isLatest = () => reports.get(listed.id) === report;

  do {
    // `undefined` stands for a failed read, and null for a record that is gone.
    const current = storedToken() ? await findRecord(listed.id).catch(() => undefined) : undefined;

    // The operator may have tried to open the record while it could not be read.
    if (current && location.href === recordUrl(listed)) byId("record-error").textContent = "";

    if (current === null || (current && hasChanged(listed, current))) {
      report.data = describeChange(listed, current);

      // The row of a record that is gone stays, so that no other moves while the operator selects them.
      const shown = current ?? { ...listed, state: "gone", expires_at: undefined };
      // Otherwise a repeated verdict would apply to an attempt that the operator has not checked.
      if (hasRow() && !isResolvable(shown)) replaceRows(new Map([[listed.id, shown]]));
      break;
    }

    const text = current ? UNCHANGED : NOT_READ;
    // A screen reader would announce the same text again.
    if (report.data !== text) report.data = text;
    await new Promise((resolve) => setTimeout(resolve, READ_INTERVAL_MS));
  } while (isLatest() && (report.isConnected || hasRow()));

  if (isLatest()) reports.delete(listed.id);
}

/**
 * This does not credit the change to the verdict, because only the audit log shows who made it.
 * @type {(listed: ListedRecord, current: ListedRecord | null) => string}
 */
function describeChange(listed, current) {
  if (!current) return "The record is now released or expired, so the next retry will execute.";
  if (isLaterAttempt(listed, current)) {
    return "The operation has now been attempted again, so look it up in your backend again.";
  }
  if (current.resolved_by_operator) return "The record is now marked as executed; the audit log says by whom.";
  return "The record has now changed. Open it to see whether it still needs a verdict.";
}
