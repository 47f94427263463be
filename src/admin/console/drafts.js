// Keeps what the operator has entered for a verdict until it succeeds, so that a failure loses nothing.

/** @type {Map<string, Change>} */
const drafts = new Map();

/**
 * What was entered for one attempt or verdict says nothing about another.
 * @type {(record: ListedRecord, executed: boolean) => string}
 */
const draftKey = ({ id, attempt, state }, executed) => `${id} ${attempt} ${state} ${executed}`;

/** @type {(verdict: Verdict, change: Change) => void} */
export function saveDraft({ records, executed }, change) {
  for (const record of records) drafts.set(draftKey(record, executed), change);
}

/** @type {(verdict: Verdict) => void} */
export function discardDraft({ records, executed }) {
  for (const record of records) drafts.delete(draftKey(record, executed));
}

/**
 * Returns a draft only if it was entered for all of the records, because a response must not reach
 * the caller of another one.
 * @type {(verdict: Verdict) => Change | undefined}
 */
export function findDraft({ records, executed }) {
  const [first, ...others] = records.map((record) => drafts.get(draftKey(record, executed)));
  return others.every((other) => other === first) ? first : undefined;
}
