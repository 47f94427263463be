// Finds the records that share a reference with a record of another caller.

import { recordPages } from "./api.js";
import { referenceValues } from "./record.js";

/**
 * Removes differences of case and padding, as `keys resolve` does. The admin API shows a tab, a line
 * break or an invisible character as U+FFFD, and long padding ends in an ellipsis.
 * @type {(value: string) => string}
 */
function normalize(value) {
  const visible = value.replaceAll("\ufffd", "");
  return visible.replace(/…+$/, "").trim().toLowerCase();
}

/** @type {(record: ListedRecord) => string[]} */
function normalizedReferences(record) {
  return referenceValues(record).map(normalize);
}

/**
 * Returns as `shared` those of `records` that share a reference with a record of another caller,
 * who may have sent their order ID. Lists the whole store, because the other record may be
 * completed. `unreadable` counts the records whose references could not be compared.
 * @type {(records: ListedRecord[]) => Promise<{ shared: ListedRecord[], unreadable: number }>}
 */
export async function sharingReference(records) {
  const callersByReference = new Map();
  for (const reference of records.flatMap(normalizedReferences)) {
    callersByReference.set(reference, new Set());
  }
  const hasUnreadable = records.some((record) => record.problem);
  if (!callersByReference.size && !hasUnreadable) return { shared: [], unreadable: 0 };

  let unreadable = 0;
  for await (const page of recordPages({})) {
    unreadable += page.unreadable_references;
    for (const other of page.records) {
      for (const reference of normalizedReferences(other)) {
        callersByReference.get(reference)?.add(other.caller);
      }
    }
  }

  const shared = [];
  for (const record of records) {
    for (const reference of normalizedReferences(record)) {
      // The listing may no longer have included this record.
      const callers = callersByReference.get(reference);
      callers.add(record.caller);

      if (callers.size > 1) {
        shared.push(record);
        break;
      }
    }
  }
  return { shared, unreadable };
}
