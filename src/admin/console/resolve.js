// The confirmation dialog that resolves records. It fires `resolved` on the window when it has
// finished, and has updated the table.

import { request, storedToken } from "./api.js";
import { readReplacements, resolveAll } from "./batch.js";
import { byId, countRecords, element, showNotice, untrusted, withCode } from "./dom.js";
import { discardDraft, saveDraft } from "./drafts.js";
import { enteredChange, resetForm, updateForm, verdictName } from "./form.js";
import { displayName, nameList, recordUrl } from "./record.js";
import { storeRoutes } from "./routes.js";
import { unreadableWarning } from "./search.js";
import { sharingReference } from "./sharing.js";
import { focusRow, listedRecords, replaceRows, selectAll } from "./table.js";
import { watchRecord } from "./unconfirmed.js";

const dialog = byId("resolve");
const fields = byId("resolve-fields");

/** The arguments of `confirmResolution`, and the `viewHash` of the view that lists the records. */
let pending;
/** Closing the dialog aborts this, which stops the batch before its next record. */
let running = new AbortController();
/** The nodes that say what the batch is waiting for. There are none while no batch is running. */
let waitingFor = [];

/**
 * Opens the dialog, which asks whether to mark `records` as `executed` or as not executed. If
 * `keepsRows()` holds at the end, the table shows their new state, and otherwise it drops them.
 */
export function confirmResolution(records, { executed, keepsRows }) {
  // A batch that was stopped may still be waiting for an answer. The dialog then shows it again.
  const isBusy = fields.disabled;
  if (isBusy) {
    dialog.showModal();
    return;
  }

  pending = { records, executed, keepsRows, viewHash: location.hash };
  resetForm(pending);
  dialog.showModal();

  // With a restored reason the form is complete, so in a field a second Enter would confirm it.
  byId(byId("reason").value ? "resolve-title" : "reason").focus();

  // A reload may have changed a route's mode since the last poll. If this fails, a later poll will tell.
  Promise.all([request("overview"), request("report")]).then(
    ([overview, report]) => storeRoutes(overview, report),
    () => {},
  );
}

/** Removes the messages about earlier actions, which could be taken for the result of this one. */
function clearMessages() {
  for (const id of ["resolve-error", "record-error", "failures", "copied", "resolved"]) byId(id).replaceChildren();
}

/** Sets `waitingFor`, which takes the place of the progress bar once the operator has closed the dialog. */
function showWaiting(...nodes) {
  waitingFor = nodes;
  byId("pending").replaceChildren(...(running.signal.aborted ? nodes : []));
}

function stop() {
  running.abort();
  showWaiting(...waitingFor);
}

function showSent(index) {
  const { records, executed } = pending;
  byId("progress").max = records.length;
  byId("progress").value = index;

  const unsent = records.length - index - 1;
  showWaiting(
    index ? `${countRecords(index)} processed. One more verdict was sent: ` : "One verdict was sent: ",
    untrusted(displayName(records[index])),
    `, as ${verdictName(executed)}. It has no answer yet, and may still take effect.`,
    unsent ? ` None will be sent for the remaining ${countRecords(unsent)}.` : "",
  );
}

/** Returns the nodes of the notice about the `resolved` records. */
function summary(resolved, executed) {
  if (!resolved.length) return [];

  const text = `Marked ${countRecords(resolved.length)} as ${verdictName(executed)}`;
  return resolved.length === 1 ? [`${text}: `, untrusted(displayName(resolved[0]))] : [`${text}.`];
}

function showResults({ executed, viewHash }, resolved, failures, nextRow) {
  clearMessages();
  byId("resolved").replaceChildren(...summary(resolved, executed));
  showNotice("failures", ...failures.map(failureItem));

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

function failureItem({ record, message, isUnconfirmed }) {
  if (!record) return element("li", {}, message);

  const link = element("a", { href: recordUrl(record) }, untrusted(displayName(record)));
  const item = element("li", {}, element("strong", {}, link), ": ", ...withCode(message));
  if (isUnconfirmed) item.append(" ", watchRecord(record));
  return item;
}

/**
 * Returns the nodes of a `refusal` if `records` must not get a response, and otherwise a `warning`
 * if the check was incomplete. If a reference is shared, this also shows the checkbox with which
 * the operator can override the refusal.
 */
async function checkReferences(records) {
  let shared, unreadable;
  try {
    ({ shared, unreadable } = await sharingReference(records));
  } catch (error) {
    return { refusal: [error.message] };
  }

  const warning = unreadableWarning(unreadable, "another caller may have the same reference");
  byId("force-field").hidden = !shared.length;
  if (!shared.length) return { warning };

  const text = `Another caller has a record with the same reference. ${warning} Check whose operation this is: `;
  return { refusal: [text, ...nameList(shared)] };
}

/** Returns to the form, which keeps what the operator has entered. */
function showRefusal(nodes) {
  setBusy(false);

  // The sign-in page already says that the token was refused.
  if (!storedToken()) return;

  // The operator may have closed the dialog during the check.
  if (!dialog.open) dialog.showModal();

  showNotice("resolve-error", ...nodes);
  byId("resolve-error").focus({ preventScroll: true });
}

function setBusy(isBusy) {
  fields.disabled = isBusy;
  byId("confirm").disabled = isBusy;
  byId("cancel").textContent = isBusy ? "Stop" : "Cancel";
  byId("progress").hidden = !isBusy;
  // While a disabled control has the focus, the browser ignores Escape.
  if (isBusy) byId("progress").focus();

  // The operator can close the dialog early, but must not select rows that are about to move.
  byId("records-table").inert = isBusy;
  // However a verdict ends, a row that stayed selected would join the next one.
  if (!isBusy) selectAll(false);
  if (!isBusy) showWaiting();
}

dialog.addEventListener("submit", async (event) => {
  event.preventDefault();
  const change = enteredChange();
  saveDraft(pending, change);
  clearMessages();
  running = new AbortController();
  setBusy(true);
  showWaiting("No verdict was sent. Waiting for the check of the references to end.");

  const needsCheck = change.status && !byId("force").checked;
  const { refusal, warning } = needsCheck ? await checkReferences(pending.records) : {};
  if (refusal) {
    showRefusal(refusal);
    return;
  }

  const result = await resolveAll(pending, change, { stop: running.signal, onSend: showSent });
  if (result.refusal) {
    showRefusal(withCode(result.refusal));
    return;
  }

  const { resolved, failures } = result;
  discardDraft({ records: resolved, executed: pending.executed });

  byId("progress").removeAttribute("value");
  showWaiting(`${countRecords(resolved.length)} confirmed so far. Waiting for oncegate to list the changes.`);

  // The rows change all at once as the dialog closes, so that none moves under the pointer later.
  const { replacements, readError } = await readReplacements(result, pending);
  for (const message of [warning, readError].filter(Boolean)) failures.push({ message });

  setBusy(false);
  dialog.close();
  const nextRow = replaceRows(replacements);
  dispatchEvent(new Event("resolved"));
  showResults(pending, resolved, failures, nextRow);
});
// The `close` event waits for the next frame, before which several records could be resolved.
dialog.addEventListener("cancel", stop);
dialog.addEventListener("close", () => {
  stop();

  // A refusal clears the selection, which disables the button that the focus would return to.
  if (!document.activeElement.closest("header, main")) focusRow(pending.records[0]);
});
dialog.addEventListener("input", () => updateForm(pending));
addEventListener("routes", () => {
  if (dialog.open && !fields.disabled) updateForm(pending);
});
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
byId("cancel").addEventListener("click", () => {
  stop();
  dialog.close();
});
