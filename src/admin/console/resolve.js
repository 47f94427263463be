// The confirmation dialog that resolves records. It fires `resolved` on the window when it has
// finished. In `detail`, `changed` has the records that are no longer as they were listed, and
// `isComplete` says whether those are all of them.

import { recordPages, request, storedToken } from "./api.js";
import { byId, countRecords, element, showNotice, untrusted, withCode } from "./dom.js";
import { displayName, isStoredRejection, referenceValues } from "./record.js";
import { findsParts, unreadableWarning } from "./search.js";

const RECORD_CHANGED =
  "Your verdict was not applied, because the record changed after you listed it. " +
  "A response may have arrived, or another operator may have resolved it; see the audit log.";

const NEEDS_RESPONSE = "The API answered with a 4xx. Enter the response that retries should get instead.";

const OTHER_BODY = "For a body that is not JSON, use `oncegate keys resolve`.";

const dialog = byId("resolve");
const fields = byId("resolve-fields");

/**
 * The `records` and the `executed` verdict that the dialog asks the operator to confirm, and the
 * `viewHash` of the view that lists them.
 */
let pending;

const verdictName = (executed) => (executed ? "executed" : "not executed");

/** Opens the dialog, which asks whether to mark `records` as `executed` or as not executed. */
export function confirmResolution(records, executed) {
  // The browser lets the operator close the dialog while a batch is running. The dialog then shows
  // that batch again.
  const isBusy = fields.disabled;
  if (isBusy) {
    dialog.showModal();
    return;
  }

  pending = { records, executed, viewHash: location.hash };
  byId("resolve-form").reset();

  const action = `Mark ${countRecords(records.length)} as ${verdictName(executed)}`;
  byId("resolve-title").textContent = `${action}?`;
  byId("resolve-records").replaceChildren(...nameList(records));
  byId("partial-search").textContent = partialSearchWarning(byId("search").value.trim());
  byId("confirm").textContent = action;
  byId("confirm").className = executed ? "primary" : "primary danger";

  byId("status-field").hidden = !executed;
  byId("force-field").hidden = true;
  byId("resolve-error").textContent = "";
  // A body describes one operation and must not be replayed to other callers.
  byId("body-field").hidden = !executed || records.length > 1;

  updateForm();
  dialog.showModal();
}

function partialSearchWarning(query) {
  if (!findsParts(query)) return "";
  return (
    `The search for “${query}” also finds parts of references and IDs. ` +
    "Check that you mean each of these records, or cancel and paste whole references."
  );
}

/** Returns nodes with the names of `records`, separated by commas. */
function nameList(records) {
  const nodes = [];
  for (const record of records) {
    if (nodes.length) nodes.push(", ");
    nodes.push(untrusted(displayName(record)));
  }
  return nodes;
}

/** Validates the response that the operator has entered, and says what retries will get. */
function updateForm() {
  const status = byId("status").value;
  const body = byId("body").value;

  // Without a response, a declined payment would be reported to its client as executed.
  const needsResponse = pending.executed && pending.records.some(isStoredRejection);
  byId("status").required = needsResponse || Boolean(body);
  byId("status-optional").hidden = needsResponse;

  byId("consequence").textContent =
    needsResponse && !status ? NEEDS_RESPONSE : consequence(pending.executed, status, body);

  try {
    if (body) JSON.parse(body);
    byId("body").setCustomValidity("");
  } catch (error) {
    byId("body").setCustomValidity(`${OTHER_BODY} ${error.message}`);
  }
}

function consequence(executed, status, body) {
  if (!executed) {
    return (
      "The next retry will be sent to your API. If an operation did run, or is still running, " +
      "it will run twice. This cannot be undone."
    );
  }

  const content = body ? "the body below" : "an empty body";
  const reply = status ? `status ${status} with ${content}` : "the error response-not-stored";
  return (
    `Retries will not reach your API. They will get ${reply}. ` + "If an operation did not run, it will stay undone."
  );
}

/**
 * Resolves the records one by one. `change` has the members that all of the requests share. A
 * record that has changed or needs a status is skipped, and any other error ends the batch.
 *
 * Returns the number of `resolved` records, the list items of the `failures`, and the records that
 * have `changed`, through this verdict or otherwise.
 */
async function resolveAll({ records, executed }, change) {
  const failures = [];
  const changed = [];
  let resolved = 0;

  for (const [index, record] of records.entries()) {
    byId("progress").max = records.length;
    byId("progress").value = index;

    // These keep the verdict from applying to a later attempt, or to a response that arrived later.
    const seen = { attempt: record.attempt, state: record.state };
    const body = { ...change, executed, ...seen };
    try {
      await request(`records/${record.id}/resolve`, { body });
      resolved += 1;
      changed.push(record);
    } catch (error) {
      const hasChanged = error.status === 404 || error.status === 409;
      if (hasChanged) {
        failures.push(failureItem(record, RECORD_CHANGED));
        changed.push(record);
        continue;
      }

      const needsStatus = error.status === 422;
      if (needsStatus) {
        failures.push(failureItem(record, `${error.message} ${OTHER_BODY}`));
        continue;
      }

      // This failure comes first, because the end of a long list is out of sight.
      const remaining = countRecords(records.length - index);
      const message = `${error.message} Stopped with ${remaining} unconfirmed.`;
      failures.unshift(failureItem(record, message));
      break;
    }
  }

  return { resolved, failures, changed };
}

function showResults({ executed, viewHash }, resolved, failures) {
  const summary = `Marked ${countRecords(resolved)} as ${verdictName(executed)}.`;
  showNotice("resolved", resolved ? summary : "");
  showNotice("failures", ...failures);

  // The operator may have gone to another page while the batch was running.
  if (failures.length && byId("records-page").hidden) location.hash = viewHash;
}

function failureItem(record, message) {
  const name = element("strong", {}, untrusted(displayName(record)));
  return element("li", {}, name, ": ", ...withCode(message));
}

function normalizedReferences(record) {
  return referenceValues(record).map((value) => value.trim().toLowerCase());
}

/**
 * Returns as `shared` those of `records` that share a reference with a record of another caller,
 * who may have sent their order ID. Lists the whole store, because the other record may be
 * completed. `unreadable` counts the records whose references could not be compared.
 */
async function sharingReference(records) {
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

/**
 * Returns a `refusal` if `records` must not get a response, and otherwise a `warning` if the check
 * was incomplete. If a reference is shared, this also shows the checkbox with which the operator
 * can override the refusal.
 */
async function checkReferences(records) {
  let shared, unreadable;
  try {
    ({ shared, unreadable } = await sharingReference(records));
  } catch (error) {
    return { refusal: error.message };
  }

  const warning = unreadableWarning(unreadable, "another caller may have the same reference");
  byId("force-field").hidden = !shared.length;
  if (!shared.length) return { warning };

  const names = shared.map(displayName).join(", ");
  const refusal =
    `Another caller has a record with the same reference. ${warning} ` + `Check whose operation this is: ${names}`;
  return { refusal };
}

function showRefusal(refusal) {
  // The sign-in page already says that the token was refused.
  if (!storedToken()) return;

  // The operator may have closed the dialog during the check.
  if (!dialog.open) dialog.showModal();

  showNotice("resolve-error", refusal);
  byId("resolve-error").focus({ preventScroll: true });
}

function setBusy(isBusy) {
  fields.disabled = isBusy;
  byId("progress").hidden = !isBusy;
}

dialog.addEventListener("submit", async (event) => {
  event.preventDefault();
  const status = byId("status").value;
  const body = byId("body").value;
  byId("resolve-error").textContent = "";
  setBusy(true);

  const needsCheck = status && !byId("force").checked;
  const { refusal, warning } = needsCheck ? await checkReferences(pending.records) : {};
  if (refusal) {
    setBusy(false);
    showRefusal(refusal);
    return;
  }

  const change = { reason: byId("reason").value };
  if (status) change.status = Number(status);
  if (body) {
    change.body = body;
    change.content_type = "application/json";
  }
  const { resolved, failures, changed } = await resolveAll(pending, change);
  if (warning) failures.push(element("li", {}, warning));

  setBusy(false);
  dialog.close();

  // The results come last, because the listeners change the list and move the focus.
  const isComplete = changed.length === pending.records.length;
  dispatchEvent(new CustomEvent("resolved", { detail: { changed, isComplete } }));
  showResults(pending, resolved, failures);
});
dialog.addEventListener("input", updateForm);
byId("cancel").addEventListener("click", () => dialog.close());
