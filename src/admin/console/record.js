// Describes one record, and shows the details dialog.

import { findRecord, isReadOnly, mayShowResponses, request } from "./api.js";
import { absoluteTime, byId, capitalized, element, routeLabel, showNotice, untrusted, untrustedBlock } from "./dom.js";

const UNKNOWN_CAUSES = {
  response_lost: "no answer",
  upstream_timeout: "the API timed out",
  upstream_status: "unclear answer",
  lease_expired: "oncegate crashed or stalled",
  shutdown: "oncegate shut down",
  internal_error: "error in oncegate",
};

const badge = (tone, text) => element("span", { class: `badge ${tone}` }, text);

/** Says in plain words, and with a color, what has happened to a record's request. */
export function stateBadge(record) {
  switch (record.state) {
    case "claimed":
      return badge("primary", "In progress");
    case "unknown": {
      const cause = UNKNOWN_CAUSES[record.unknown_reason] ?? record.unknown_reason;
      return badge("warning", `Unknown: ${cause}`);
    }
    case "completed":
      return completedBadge(record);
    case "duplicate":
      return badge(record.probably_executed_twice ? "error" : "warning", capitalized(record.assessment));
    // The admin API has no such state. A row gets it if its record disappears.
    case "gone":
      return badge("neutral", "Released or expired");
    default:
      return badge("error", "Cannot be read");
  }
}

function completedBadge({ cancelled, resolved_by_operator, resolved_by_probe, upstream_status }) {
  if (cancelled) return badge("neutral", "Cancelled, and never ran");
  if (resolved_by_operator) return badge("success", "Marked as executed by an operator");
  if (resolved_by_probe) return badge("success", "Executed, as the API confirmed later");
  if (upstream_status >= 500) return badge("error", "Server error");
  if (upstream_status >= 400) return badge("neutral", "Rejected by the API");
  // This does not say "succeeded", because an API can report a failure inside a 200.
  return badge("success", "Completed");
}

/** Returns the API's status, if any. A duplicate has that of its original first. */
export function statusText({ state, original_outcome, upstream_status }) {
  if (state !== "duplicate") return upstream_status?.toString();
  return `${original_outcome} → ${upstream_status ?? "no response"}`;
}

const isStoredError = (record) => record.state === "completed" && record.upstream_status >= 400;

export const isStoredRejection = (record) => isStoredError(record) && record.upstream_status < 500;

/** Returns whether this operator can mark `record` as executed or as not executed. */
export function isResolvable(record) {
  return !isReadOnly() && (record.state === "unknown" || isStoredError(record));
}

/** Returns whether a verdict on the `listed` record no longer applies to the `current` one. */
export const hasChanged = (listed, current) => listed.attempt !== current.attempt || listed.state !== current.state;

/**
 * Returns `[source, value]` pairs in the order of the route's `reference`. The key comes last,
 * because it is usually random.
 */
export function references(record) {
  const { key, ...others } = record.references ?? {};
  return Object.entries(key ? { ...others, key } : others);
}

export const referenceValues = (record) => references(record).map(([, value]) => value);

export const shortId = (record) => record.id.slice(0, 12);

/** Names a record by its references, or by its ID if it has none. */
export const displayName = (record) => referenceValues(record).join(" ") || shortId(record);

/** Returns nodes with the names of `records`, separated by commas. */
export function nameList(records) {
  const nodes = [];
  for (const record of records) {
    if (nodes.length) nodes.push(", ");
    nodes.push(untrusted(displayName(record)));
  }
  return nodes;
}

export const RECORD_PREFIX = "#record/";

/** Returns the URL that opens `record` in the console. */
export const recordUrl = (record) => new URL(`${RECORD_PREFIX}${record.id}`, location).href;

/**
 * Opens the dialog. Its buttons have the values "executed", "not-executed" and, to close, "".
 * `listed` is the record as its row shows it, if it has one.
 */
export function showDetails(record, listed = record) {
  const isDuplicate = record.state === "duplicate";
  const expiry = record.expires_at && absoluteTime(record.expires_at);
  const fields = [
    ...references(record),
    ["Stamp", record.stamp],
    ["State", stateBadge(record)],
    ["API status", statusText(record)],
    ["Problem", record.problem],
    ["Route", routeLabel(record.route)],
    ["Method", record.method],
    ["Path", record.path],
    ["Original received", record.original_since && absoluteTime(record.original_since)],
    ["Received", record.since && absoluteTime(record.since)],
    ["Expires", expiry && element("span", {}, expiry, isDuplicate ? "" : "; a later retry executes")],
    ["Request ID", record.request_id],
    ["Trace ID", record.trace_id],
    ["Record ID", record.id],
  ];

  const nodes = [];
  for (const [name, value] of fields) {
    if (!value) continue;
    const content = value instanceof Node ? value : element("code", {}, untrusted(value));
    nodes.push(element("dt", {}, name), element("dd", {}, content));
  }
  byId("details-fields").replaceChildren(...nodes);

  const hasResponse = !isDuplicate && (record.upstream_status || (record.response?.status && !record.cancelled));
  byId("details-response").replaceChildren(...(hasResponse && mayShowResponses() ? [responseButton(record)] : []));

  // What the operator has looked up for the row says nothing about a later attempt.
  const isRowStale = hasChanged(listed, record);
  const advice = isResolvable(record) ? " Before a verdict, search for it again, and check your backend again." : "";
  byId("details-changed").textContent = isRowStale ? `This record has changed since it was listed.${advice}` : "";

  const dialog = byId("details");
  for (const button of dialog.querySelectorAll(".verdict")) button.hidden = isRowStale || !isResolvable(record);
  dialog.showModal();
}

/**
 * Returns a button that replaces itself with the stored response, each read of which is audited. If
 * the dialog shows another record by then, the button is no longer in the page, so nothing appears.
 */
function responseButton(record) {
  const button = element("button", { type: "button" }, "Show the response");
  button.addEventListener("click", async () => {
    button.disabled = true;

    let answer;
    try {
      const response = await request(`records/${record.id}/response`);
      if ((await findRecord(record.id))?.attempt !== record.attempt) {
        throw new Error("The record has changed since you opened it. Open it again.");
      }
      answer = responseView(response);
    } catch (error) {
      answer = element("p", { class: "notice error", role: "alert" }, error.message);
    }
    if (!button.isConnected) return;

    showNotice("details-response", answer);
    byId("details-response").focus({ preventScroll: true });
  });
  return button;
}

function responseView({ status, content_type, body, body_base64, truncated, problem, warnings = [] }) {
  const title = element("h2", {}, `Stored response: ${status} `, untrusted(content_type ?? ""));
  const text = body ?? body_base64;

  const remarks = [
    text === undefined && "The body was not stored.",
    text === "" && "The body is empty.",
    body_base64 && "The body is not text, and is shown in Base64.",
    truncated && "Only the first 1 MiB is shown.",
    problem,
    ...warnings,
  ];
  const notes = remarks.filter(Boolean).map((remark) => element("p", { class: "muted" }, remark));

  return element("div", { class: "stack" }, title, ...notes, text ? untrustedBlock(text) : "");
}
