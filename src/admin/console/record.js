// Describes one record, and shows the details dialog.

import { byId, element, routeLabel, untrusted } from "./dom.js";

const CAUSES = {
  response_lost: "Response lost",
  upstream_timeout: "API timed out",
  lease_expired: "oncegate crashed or stalled",
  shutdown: "oncegate shut down",
  internal_error: "Error in oncegate",
};

export function cause({ unknown_reason, upstream_status }) {
  return upstream_status ? `API returned ${upstream_status}` : (CAUSES[unknown_reason] ?? unknown_reason);
}

/** Returns `[source, value]` pairs. */
export const references = (record) => Object.entries(record.references ?? {});

export const shortId = (record) => record.id.slice(0, 12);

export const displayName = (record) => references(record).map(([, value]) => value).join(" ") || shortId(record);

/** Resolves to the operator's choice: "executed", "not-executed", or "" if the dialog was only closed. */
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
  const nodes = fields
    .filter(([, value]) => value)
    .flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, element("code", {}, untrusted(value)))]);
  byId("details-fields").replaceChildren(...nodes);
  const dialog = byId("details");
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((done) => dialog.addEventListener("close", () => done(dialog.returnValue), { once: true }));
}
