// Applies a verdict to its records one by one, and finds out what has become of their rows.

import { findRecord, request } from "./api.js";
import { countRecords } from "./dom.js";
import { OTHER_BODY } from "./form.js";
import { isResolvable, references } from "./record.js";
import { listedRecords } from "./table.js";

/**
 * @typedef {object} Outcome
 * @property {ListedRecord[]} resolved
 * @property {{ message: string, record?: ListedRecord, isUnconfirmed?: boolean }[]} failures
 * @property {{ listed: ListedRecord, current: ListedRecord | null }[]} conflicts
 */

/**
 * @typedef {object} Control
 * @property {AbortSignal} stop Ends the batch before its next record.
 * @property {(index: number) => void} onSend Gets the position of each record as its verdict is sent.
 */

/** @typedef {{ replacements: Map<string, ListedRecord | null>, readError?: string }} RowChanges */

/** The statuses with which the admin API refuses a request, whichever record it is about. */
const REFUSED_REQUEST = [400, 403, 413];

const RECORD_GONE =
  "Your verdict was not applied, because the record is gone: it has expired or was released. " +
  "A retry will execute, even if the operation has already run.";

const ATTEMPTED_AGAIN =
  "Your verdict was not applied, because the operation was attempted again after you listed it. " +
  "That attempt may have executed, so look it up in your backend again.";

const RECORD_CHANGED =
  "Your verdict was not applied, because the record changed after you listed it. " +
  "A response may have arrived, or another operator may have resolved it; see the audit log.";

const REPLACE =
  "An operator has resolved it. To give that verdict another response, use “oncegate keys resolve --replace”.";

const OPEN_RECORD = "Open the record to see whether it still needs a verdict.";

/**
 * Resolves the `records`. `change` has the members that all of the requests share. A record that has
 * changed or does not take this verdict is skipped, and any other error ends the batch.
 *
 * Returns a `refusal` if nothing has changed, and the operator can correct the form. Otherwise
 * returns the `resolved` records, the `failures`, and the `conflicts`. A failure has a `message`,
 * and may have a `record`, whose verdict may have taken effect if it `isUnconfirmed`. A conflict has
 * the `listed` record, and the `current` one or null.
 * @type {(verdict: Verdict, change: Change, control: Control) => Promise<Outcome | { refusal: string }>}
 */
export async function resolveAll({ records, executed }, change, { stop, onSend }) {
  /** @type {Outcome["failures"]} */
  const failures = [];
  const conflicts = [];
  const resolved = [];

  for (const [index, record] of records.entries()) {
    // The reason for an early end comes first, because the end of a long list is out of sight.
    const remaining = countRecords(records.length - index);
    if (stop.aborted) {
      const progress = `${index} of ${countRecords(records.length)}`;
      failures.unshift({ message: `You stopped after ${progress}, which leaves ${remaining} unchanged.` });
      break;
    }

    onSend(index);

    // These keep the verdict from applying to a later attempt, or to a response that arrived later.
    const seen = { attempt: record.attempt, state: record.state };
    const body = { ...change, executed, ...seen };
    try {
      const { warnings = [] } = await request(`records/${record.id}/resolve`, /** @type {object} */ ({ body }));
      resolved.push(record);
      for (const message of warnings) {
        if (!failures.some((failure) => failure.message === message)) failures.push({ message });
      }
    } catch (error) {
      const isWrongForRoute = error.status === 422;
      const isCorrectable = REFUSED_REQUEST.includes(error.status) || (isWrongForRoute && records.length === 1);
      if (isCorrectable && index === 0) return { refusal: error.message };

      if (isWrongForRoute) {
        failures.push({ record, message: change.status ? error.message : `${error.message} ${OTHER_BODY}` });
      } else if (error.status === 404 || error.status === 409) {
        // If the record cannot be read, it may still need a verdict, so its row stays as it is.
        const current = error.status === 404 ? null : await findRecord(record.id).catch(() => record);
        failures.push({ record, message: describeConflict(record, current) });
        conflicts.push({ listed: record, current });
      } else {
        // Only a 4xx shows that nothing was written.
        const isUnconfirmed = error.status < 400 || error.status >= 500;
        const effect = isUnconfirmed ? "Your verdict may have taken effect." : "Your verdict was not applied.";
        const others = index < records.length - 1 ? " Of these, only this record's verdict was sent." : "";
        const message = `${error.message} Stopped with ${remaining} unconfirmed.${others} ${effect}`;
        failures.unshift({ record, message, isUnconfirmed });
        break;
      }
    }
  }

  return { resolved, failures, conflicts };
}

/** @type {(listed: ListedRecord, current: ListedRecord) => boolean} */
export const isLaterAttempt = (listed, current) => Boolean(current.since) && current.since !== listed.since;

/**
 * Says how the `listed` record has become the `current` one. The admin API's own message would not
 * do, because it names members of a request that the form does not have.
 * @type {(listed: ListedRecord, current: ListedRecord | null) => string}
 */
function describeConflict(listed, current) {
  if (!current) return RECORD_GONE;

  const change = isLaterAttempt(listed, current) ? ATTEMPTED_AGAIN : RECORD_CHANGED;
  return `${change} ${OPEN_RECORD}${current.resolved_by_operator ? ` ${REPLACE}` : ""}`;
}

/**
 * Returns the record that the row of `listed` shows from now on. A later attempt with another path
 * or other references may not match the search, so only a new search offers a verdict on it.
 * @type {(listed: ListedRecord, current: ListedRecord | null) => ListedRecord | null}
 */
function rowRecord(listed, current) {
  if (!current || !isResolvable(current) || current.attempt === listed.attempt) return current;

  /** @type {(record: ListedRecord) => string} */
  const identity = (record) => JSON.stringify([record.path, references(record)]);
  return identity(current) === identity(listed) ? current : listed;
}

/**
 * Takes the result of `resolveAll`. Returns the `replacements` for the rows, as `replaceRows` takes
 * them, and a `readError` if some rows are dropped because their records could not be read.
 * @type {(outcome: Outcome, view: { keepsRows: () => boolean }) => Promise<RowChanges>}
 */
export async function readReplacements({ resolved, conflicts }, { keepsRows }) {
  /** @type {RowChanges["replacements"]} */
  const replacements = new Map(resolved.map(({ id }) => [id, null]));
  for (const { listed, current } of conflicts) {
    const staysListed = keepsRows() || current?.state !== "completed";
    replacements.set(listed.id, staysListed ? rowRecord(listed, current) : null);
  }
  if (!keepsRows()) return { replacements };

  try {
    for (const { id } of resolved) {
      // The operator may have changed the search while the verdicts were being applied.
      if (!listedRecords().some((listed) => listed.id === id)) continue;

      // Only a later attempt can need another verdict, and the operator has not checked that one.
      const record = await findRecord(id);
      if (record && !isResolvable(record)) replacements.set(id, record);
    }
  } catch (error) {
    return { replacements, readError: `Cannot list the changed records: ${error.message}` };
  }
  return { replacements };
}
