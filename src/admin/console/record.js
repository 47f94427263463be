// Describes one record, and shows the details dialog.

import { byId, element, routeLabel, untrusted } from "./dom.js";

const CAUSES = {
  response_lost: "No answer",
  upstream_timeout: "API timed out",
  lease_expired: "oncegate crashed or stalled",
  shutdown: "oncegate shut down",
  internal_error: "Error in oncegate",
};

/** Says why the outcome of a record is unknown. */
export function cause({ unknown_reason, upstream_status }) {
  if (upstream_status) return `API returned ${upstream_status}`;
  return CAUSES[unknown_reason] ?? unknown_reason;
}

/** Returns `[source, value]` pairs. */
export const references = (record) => Object.entries(record.references ?? {});

export const shortId = (record) => record.id.slice(0, 12);

export const referenceValues = (record) => Object.values(record.references ?? {});

/** Names a record by its references, or by its ID if it has none. */
export const displayName = (record) => referenceValues(record).join(" ") || shortId(record);

/**
 * Resolves to the operator's choice: "executed", "not-executed", or "" if the dialog was only
 * closed.
 */
export function showDetails(record) {
  const fields = [
    ...references(record),
    ["Stamp", record.stamp],
    ["Problem", record.problem],
    ["Route", routeLabel(record.route)],
    ["Method", record.method],
    ["Path", record.path],
    ["Cause", `${cause(record)} (${record.unknown_reason})`],
    ["Received", record.since],
    ["Expires", `${record.expires_at}; a later retry executes`],
    ["Request ID", record.request_id],
    ["Trace ID", record.trace_id],
    ["Record ID", record.id],
  ];

  const nodes = [];
  for (const [name, value] of fields) {
    if (!value) continue;
    const code = element("code", {}, untrusted(value));
    nodes.push(element("dt", {}, name), element("dd", {}, code));
  }
  byId("details-fields").replaceChildren(...nodes);

  const dialog = byId("details");
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue), { once: true });
  });
}
