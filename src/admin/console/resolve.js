// The confirmation dialog that resolves records. It fires `resolved` on the window when it has finished.

import { recordPages, request } from "./api.js";
import { byId, countRecords, element, untrusted } from "./dom.js";
import { displayName, references } from "./record.js";

const dialog = byId("resolve");
const fields = byId("resolve-fields");

/** The `records` and the `executed` verdict that the dialog asks the operator to confirm. */
let pending;

const verdictName = (executed) => (executed ? "executed" : "not executed");

export function confirmResolution(records, executed) {
  // The browser lets the operator close the dialog while a batch is running. Show that batch again.
  if (fields.disabled) return dialog.showModal();
  pending = { records, executed };
  const action = `Mark ${countRecords(records.length)} as ${verdictName(executed)}`;
  byId("resolve-form").reset();
  byId("resolve-title").textContent = `${action}?`;
  byId("resolve-records")
    .replaceChildren(...records.flatMap((record) => [", ", untrusted(displayName(record))]).slice(1));
  Object.assign(byId("confirm"), { textContent: action, className: executed ? "primary" : "primary danger" });
  byId("status-field").hidden = !executed;
  byId("force-field").hidden = true;
  byId("resolve-error").textContent = "";
  // A body describes one operation and must not be replayed to other callers.
  byId("body-field").hidden = !executed || records.length > 1;
  updateForm();
  dialog.showModal();
}

function updateForm() {
  const [status, body] = [byId("status").value, byId("body").value];
  const reply = status ? `status ${status} with ${body ? "the body below" : "an empty body"}` : "409 response-not-stored";
  byId("consequence").textContent = pending.executed
    ? `Retries will not reach your API. They will get ${reply}. If an operation did not run, it will stay undone.`
    : "The next retry will be sent to your API. If an operation did run, or is still running, it will run twice. " +
      "This cannot be undone.";
  byId("status").required = Boolean(body);
  try {
    if (body) JSON.parse(body);
    byId("body").setCustomValidity("");
  } catch (error) {
    byId("body").setCustomValidity(error.message);
  }
}

async function resolveAll({ records, executed }, change) {
  const failures = [];
  let resolved = 0;
  for (const [index, record] of records.entries()) {
    Object.assign(byId("progress"), { max: records.length, value: index });
    try {
      // `attempt` prevents the verdict from being applied to a later execution of the same key.
      await request(`records/${record.id}/resolve`, { body: { ...change, executed, attempt: record.attempt } });
      resolved += 1;
    } catch (error) {
      const isConflict = error.status === 404 || error.status === 409;
      const result = isConflict
        ? "Your verdict was not applied, because the record changed after you listed it. Another operator may have " +
          "resolved it; see the audit log."
        : `${error.message} Stopped with ${countRecords(records.length - index)} unconfirmed.`;
      failures.push(element("li", {}, element("strong", {}, untrusted(displayName(record))), `: ${result}`));
      if (!isConflict) break;
    }
  }
  byId("resolved").textContent = resolved ? `Marked ${countRecords(resolved)} as ${verdictName(executed)}.` : "";
  byId("failures").replaceChildren(...failures);
}

/**
 * Returns those of `records` that share a reference with a record of another caller, who may have sent their order ID.
 * Lists the whole store, because the other record may be completed.
 */
async function sharingReference(records) {
  const values = (record) => references(record).map(([, value]) => value.trim().toLowerCase());
  const callers = new Map(records.flatMap(values).map((value) => [value, new Set()]));
  for await (const page of callers.size ? recordPages({}) : []) {
    for (const other of page.records) values(other).forEach((value) => callers.get(value)?.add(other.caller));
  }
  return records.filter((record) => values(record).some((value) => callers.get(value).add(record.caller).size > 1));
}

/** Returns why `records` must not get a response, or an empty string. */
async function refusal(records) {
  const shared = await sharingReference(records);
  byId("force-field").hidden = !shared.length;
  const names = shared.map(displayName).join(", ");
  return names && `Another caller has a record with the same reference. Check whose operation this is: ${names}`;
}

function setBusy(isBusy) {
  fields.disabled = isBusy;
  byId("progress").hidden = !isBusy;
}

dialog.addEventListener("submit", async (event) => {
  event.preventDefault();
  const [status, body] = [byId("status").value, byId("body").value];
  setBusy(true);
  const error = status && !byId("force").checked ? await refusal(pending.records).catch(({ message }) => message) : "";
  byId("resolve-error").textContent = error;
  if (error) return setBusy(false);
  await resolveAll(pending, {
    reason: byId("reason").value,
    ...(status && { status: Number(status) }),
    ...(body && { body, content_type: "application/json" }),
  });
  setBusy(false);
  dialog.close();
  dispatchEvent(new Event("resolved"));
});
dialog.addEventListener("input", updateForm);
byId("cancel").addEventListener("click", () => dialog.close());
