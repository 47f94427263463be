// The confirmation dialog that resolves records. It fires `resolved` on the window when it has
// finished, and has updated the table.

import { findRecord, recordPages, request, storedToken } from "./api.js";
import { byId, countRecords, element, showNotice, untrusted, withCode } from "./dom.js";
import { displayName, isResolvable, isStoredRejection, recordUrl, referenceValues } from "./record.js";
import { findsParts, unreadableWarning } from "./search.js";
import { focusRow, listedRecords, replaceRows, selectAll } from "./table.js";

const RECORD_CHANGED =
  "Your verdict was not applied, because the record changed after you listed it. " +
  "A response may have arrived, or another operator may have resolved it; see the audit log. " +
  "Open the record to see whether it still needs a verdict.";

const NEEDS_RESPONSE = "The API answered with a 4xx. Enter the response that retries should get instead.";

const OTHER_BODY = "For a body that is not JSON, use `oncegate keys resolve`.";

const WEBHOOK_RESPONSE =
  "For a webhook, give the status 200, with the body if the sender expects one. " +
  "The verdict is final, so you cannot correct the response later.";

const dialog = byId("resolve");
const fields = byId("resolve-fields");

/** The arguments of `confirmResolution`, and the `viewHash` of the view that lists the records. */
let pending;

const verdictName = (executed) => (executed ? "executed" : "not executed");

/**
 * Opens the dialog, which asks whether to mark `records` as `executed` or as not executed. If
 * `keepsRows()` holds at the end, the table shows their new state, and otherwise it drops them.
 */
export function confirmResolution(records, { executed, keepsRows }) {
  // The browser lets the operator close the dialog while a batch is running. The dialog then shows
  // that batch again.
  const isBusy = fields.disabled;
  if (isBusy) {
    dialog.showModal();
    return;
  }

  pending = { records, executed, keepsRows, viewHash: location.hash };
  byId("resolve-form").reset();

  const action = `Mark ${countRecords(records.length)} as ${verdictName(executed)}`;
  byId("resolve-title").textContent = `${action}?`;
  byId("resolve-records").replaceChildren(...nameList(records));
  byId("partial-search").textContent = partialSearchWarning(byId("search").value.trim());
  byId("confirm").textContent = action;
  byId("confirm").className = executed ? "primary" : "primary danger";

  byId("webhook-advice").textContent = executed ? webhookAdvice(records) : "";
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

const isWebhook = (record) => record.webhook;

function webhookAdvice(records) {
  if (!records.some(isWebhook)) return "";
  if (!records.every(isWebhook)) {
    return "Some of these records belong to webhooks. Mark those separately, with the status 200.";
  }

  return records.length > 1 ? `${WEBHOOK_RESPONSE} To give a body, mark one record at a time.` : WEBHOOK_RESPONSE;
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
  // A mixed batch needs none, because its other records would get the status of the webhooks.
  const needsStatus = needsResponse || (pending.executed && pending.records.every(isWebhook));
  byId("status").required = needsStatus || Boolean(body);
  byId("status-optional").hidden = needsStatus;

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
  const withoutStatus = byId("status").required ? "the response that you enter" : "the error response-not-stored";
  const reply = status ? `status ${status} with ${content}` : withoutStatus;
  return (
    `Retries will not reach your API. They will get ${reply}. ` + "If an operation did not run, it will stay undone."
  );
}

/**
 * Resolves the records one by one. `change` has the members that all of the requests share. A
 * record that has changed or needs a status is skipped, and any other error ends the batch.
 *
 * Returns the `resolved` records, the list items of the `failures`, and the records that have
 * `changed`, through this verdict or otherwise.
 */
async function resolveAll({ records, executed }, change) {
  const failures = [];
  const changed = [];
  const resolved = [];

  for (const [index, record] of records.entries()) {
    byId("progress").max = records.length;
    byId("progress").value = index;

    // These keep the verdict from applying to a later attempt, or to a response that arrived later.
    const seen = { attempt: record.attempt, state: record.state };
    const body = { ...change, executed, ...seen };
    try {
      await request(`records/${record.id}/resolve`, { body });
      resolved.push(record);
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

/**
 * Returns the `replacements` for the rows of the `changed` records, as `replaceRows` takes them,
 * and a `readError` if some rows are dropped because their records could not be read.
 */
async function readReplacements(changed, { keepsRows }) {
  const replacements = new Map(changed.map(({ id }) => [id, null]));
  if (!keepsRows()) return { replacements };

  byId("progress").removeAttribute("value");
  try {
    for (const { id, attempt } of changed) {
      // The operator may have changed the search while the verdicts were being applied.
      if (!listedRecords().some((listed) => listed.id === id)) continue;

      // A later attempt can have other references, so only a new search offers a verdict on it.
      const record = await findRecord(id);
      if (record && (record.attempt === attempt || !isResolvable(record))) replacements.set(id, record);
    }
  } catch (error) {
    return { replacements, readError: `Cannot list the changed records: ${error.message}` };
  }
  return { replacements };
}

/** Returns the nodes of the notice about the `resolved` records. */
function summary(resolved, executed) {
  if (!resolved.length) return [];

  const text = `Marked ${countRecords(resolved.length)} as ${verdictName(executed)}`;
  return resolved.length === 1 ? [`${text}: `, untrusted(displayName(resolved[0]))] : [`${text}.`];
}

function showResults({ executed, viewHash }, resolved, failures, nextRow) {
  byId("resolved").replaceChildren(...summary(resolved, executed));
  showNotice("failures", ...failures);

  if (failures.length) {
    byId("failures").focus({ preventScroll: true });

    // The operator may have gone to another page while the batch was running.
    if (byId("records-page").hidden) location.hash = viewHash;
  } else if (document.activeElement !== byId("search")) {
    // The row gets the focus instead of its checkbox, which a second press of Space would select.
    (nextRow ?? byId("search")).focus();
    // The focus alone does not scroll to a row that is partly in view, or back to its reference.
    nextRow?.scrollIntoView({ block: "nearest", inline: "start" });
  }
}

function failureItem(record, message) {
  const link = element("a", { href: recordUrl(record) }, untrusted(displayName(record)));
  return element("li", {}, element("strong", {}, link), ": ", ...withCode(message));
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

  // The operator can close the dialog early, but must not select rows that are about to move.
  byId("records-table").inert = isBusy;
  // However a verdict ends, a row that stayed selected would join the next one.
  if (!isBusy) selectAll(false);
}

dialog.addEventListener("submit", async (event) => {
  event.preventDefault();
  const status = byId("status").value;
  const body = byId("body").value;
  byId("resolve-error").textContent = "";
  byId("resolved").textContent = "";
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

  // The rows change all at once as the dialog closes, so that none moves under the pointer later.
  const { replacements, readError } = await readReplacements(changed, pending);
  for (const text of [warning, readError].filter(Boolean)) failures.push(element("li", {}, text));

  setBusy(false);
  dialog.close();
  const nextRow = replaceRows(replacements);
  dispatchEvent(new Event("resolved"));
  showResults(pending, resolved, failures, nextRow);
});
dialog.addEventListener("close", () => {
  // A refusal clears the selection, which disables the button that the focus would return to.
  if (!document.activeElement.closest("header, main")) focusRow(pending.records[0]);
});
dialog.addEventListener("input", updateForm);
byId("failures").addEventListener("keydown", (event) => {
  // Space would scroll the failures out of sight.
  if (event.key === " ") event.preventDefault();

  // Tab would go on to "Select all", and an operator who presses Space next would select every row.
  const list = byId("failures");
  const lastStop = [list, ...list.querySelectorAll("a")].at(-1);
  const [firstRecord] = listedRecords();
  if (event.key === "Tab" && !event.shiftKey && event.target === lastStop && firstRecord) {
    event.preventDefault();
    focusRow(firstRecord);
  }
});
byId("cancel").addEventListener("click", () => dialog.close());
