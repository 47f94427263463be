// The form of a verdict. It offers the fields that the records allow, and says what the verdict does.

import { absoluteTime, byId, countRecords, durationText, element, withCode } from "./dom.js";
import { findDraft } from "./drafts.js";
import { otherCaseWarning, parseList } from "./list.js";
import { isStoredRejection, nameList } from "./record.js";
import { areEnforced, enforcementWarning } from "./routes.js";
import { findsParts } from "./search.js";
import { update } from "./update.js";

const NEEDS_RESPONSE = "The API answered with a 4xx. Enter the response that retries should get instead.";

const KEEPS_REJECTION =
  "The API answered with a 4xx, which only a response can replace. " +
  "A route without keys takes none, so let its record expire.";

export const OTHER_BODY = "For a body that is not JSON, use `oncegate keys resolve`.";

const WEBHOOK_RESPONSE =
  "For a webhook, give the status 200, with the body if the sender expects one. " +
  "The verdict is final, and only “oncegate keys resolve --replace” can correct its response.";

const KEYLESS_EXECUTED =
  "On a route without keys, an identical request may be a new order, so the verdict takes no response.";

const MAYBE_KEYLESS =
  "If a request had no key (`request-hash`), its retries get the error response-not-stored, even if you enter " +
  "a response, because an identical request may be a new order.";

/** @type {(records: ListedRecord[]) => string} */
function newOrderRefusal(records) {
  const condition = areEnforced(records) ? "" : ", while the route enforces";
  return `Such an order is refused too, for ${retentionText(records)} after you confirm${condition}.`;
}

/** This is only for a route without keys. A released record that has a key lets its retry execute again. */
const RELEASE_SOONER = "To allow it sooner, tell the customer what you found, and then use `oncegate keys release`.";

const KEYLESS_NOT_EXECUTED =
  "On a route without keys, the next identical request executes, whether it is a retry or a new order.";

/** @type {(record: ListedRecord) => boolean | undefined} */
const isWebhook = (record) => record.webhook;
/** @type {(record: ListedRecord) => boolean | undefined} */
const isKeyless = (record) => record.keyless;
/** @type {(verdict: Verdict) => boolean} */
const takesResponse = ({ records, executed }) => executed && !records.some(isKeyless);
/** @type {(verdict: Verdict) => boolean} */
const isImpossible = ({ records, executed }) => executed && records.some(isStoredRejection) && records.some(isKeyless);

/**
 * Returns whether an identical request may be refused instead of getting the verdict's response. On
 * a route with both a key and `request-hash`, only the reference `key` shows which a record had.
 * @type {(record: ListedRecord) => boolean}
 */
const mayLackKey = (record) => Boolean(record.partly_keyless) && !record.references?.key;

/** @type {(executed: boolean) => string} */
export const verdictName = (executed) => (executed ? "executed" : "not executed");

/**
 * Prepares the form for `verdict`, which says whether its `records` were `executed`. The fields are
 * empty, unless an earlier try of this verdict has failed.
 * @type {(verdict: Verdict) => void}
 */
export function resetForm(verdict) {
  const { records, executed } = verdict;
  byId("resolve-form").reset();

  const action = `Mark ${countRecords(records.length)} as ${verdictName(executed)}`;
  byId("resolve-title").textContent = `${action}?`;
  byId("resolve-records").replaceChildren(...nameList(records));
  byId("partial-search").textContent = searchWarning(byId("search").value.trim(), records);
  byId("confirm").textContent = action;
  byId("confirm").className = executed ? "primary" : "primary danger";

  byId("webhook-advice").textContent = executed ? webhookAdvice(records) : "";
  byId("status-field").hidden = !takesResponse(verdict);
  byId("force-field").hidden = true;
  byId("resolve-error").textContent = "";
  // A body describes one operation and must not be replayed to other callers.
  byId("body-field").hidden = !takesResponse(verdict) || records.length > 1;
  byId("expiry").replaceChildren(...expiryNotice(records));

  const draft = findDraft(verdict);
  byId("reason").value = draft?.reason ?? "";
  if (takesResponse(verdict)) {
    byId("status").value = draft?.status ?? "";
    byId("body").value = draft?.body ?? "";
  }

  updateForm(verdict);
}

/** @type {(query: string, records: ListedRecord[]) => string} */
function searchWarning(query, records) {
  const list = parseList(query);
  if (list) return otherCaseWarning(list, records);

  if (!findsParts(query)) return "";
  return (
    `The search for “${query}” also finds parts of references and IDs. ` +
    "Check that you mean each of these records, or cancel and paste whole references."
  );
}

/** @type {(records: ListedRecord[]) => string} */
function webhookAdvice(records) {
  if (!records.some(isWebhook)) return "";
  if (!records.every(isWebhook)) {
    return "Some of these records belong to webhooks. Mark those separately, with the status 200.";
  }

  return records.length > 1 ? `${WEBHOOK_RESPONSE} To give a body, mark one record at a time.` : WEBHOOK_RESPONSE;
}

/** @type {(verdict: Verdict) => string} */
function keylessAdvice(verdict) {
  const { records, executed } = verdict;
  if (!executed) return records.some(isKeyless) ? KEYLESS_NOT_EXECUTED : "";

  if (takesResponse(verdict)) {
    const doubtful = records.filter(mayLackKey);
    return doubtful.length ? `${MAYBE_KEYLESS} ${newOrderRefusal(doubtful)}` : "";
  }

  let advice = KEYLESS_EXECUTED;
  if (!isImpossible(verdict)) advice += ` ${newOrderRefusal(records.filter(isKeyless))} ${RELEASE_SOONER}`;
  if (records.every(isKeyless)) return advice;
  return `${advice} To give a response to the records of other routes, mark those separately.`;
}

/** @type {(record: ListedRecord) => number} */
const expiresAt = (record) => Date.parse(record.expires_at ?? "");

/**
 * Says how long `records` will exist after the verdict "executed", which restarts their retention.
 * For a stored error without a key, that is only the route's `key.window`.
 * @type {(records: ListedRecord[]) => string}
 */
function retentionText(records) {
  const retentions = records.map((record) => expiresAt(record) - Date.parse(record.changed_at ?? ""));
  const shortest = durationText(Math.min(...retentions));
  const longest = durationText(Math.max(...retentions));
  return shortest === longest ? shortest : `between ${shortest} and ${longest}`;
}

/** @type {(records: ListedRecord[]) => (string | Node)[]} */
function expiryNotice(records) {
  const first = new Date(Math.min(...records.map(expiresAt)));
  const subject = records.length > 1 ? "the first of these records" : "the record";
  return [`Without a verdict, ${subject} expires at `, absoluteTime(first.toISOString()), "."];
}

/**
 * Each poll updates the form, which must not clear a selection or make a screen reader repeat itself.
 * @type {(id: string, text: string) => void}
 */
function showText(id, text) {
  const notice = element("p", {}, ...withCode(text).filter(Boolean));
  update(byId(id), [...notice.childNodes]);
}

/**
 * Validates the response that the operator has entered, and says what retries will get.
 * @type {(verdict: Verdict) => void}
 */
export function updateForm(verdict) {
  const { records, executed } = verdict;
  const status = byId("status").value;
  const body = byId("body").value;

  // Without a response, a declined payment would be reported to its client as executed.
  const needsResponse = executed && records.some(isStoredRejection);
  // A mixed batch needs none, because its other records would get the status of the webhooks.
  const needsStatus = needsResponse || (executed && records.every(isWebhook));
  byId("status").required = needsStatus || Boolean(body);
  byId("status-optional").hidden = needsStatus;

  byId("confirm").disabled = isImpossible(verdict);

  showText("not-enforced", enforcementWarning(records));
  showText("keyless-advice", keylessAdvice(verdict));
  if (isImpossible(verdict)) showText("consequence", KEEPS_REJECTION);
  else if (needsResponse && !status) showText("consequence", NEEDS_RESPONSE);
  else showText("consequence", consequence(verdict, status, body));

  try {
    if (body) JSON.parse(body);
    byId("body").setCustomValidity("");
  } catch (error) {
    byId("body").setCustomValidity(`${OTHER_BODY} ${error.message}`);
  }
}

/** @type {(verdict: Verdict, status: string, body: string) => string} */
function consequence({ records, executed }, status, body) {
  if (!executed) {
    return (
      "The next retry will be sent to your API. If an operation did run, or is still running, " +
      "it will run twice. This cannot be undone."
    );
  }

  const content = body ? "the body below" : "an empty body";
  const withoutStatus = byId("status").required ? "the response that you enter" : "the error response-not-stored";
  const reply = status ? `status ${status} with ${content}` : withoutStatus;
  const hasResponse = status || byId("status").required;
  const condition = hasResponse && records.some(mayLackKey) ? ", but only if they have a key" : "";
  const protection = areEnforced(records)
    ? "retries will not reach your API. They will"
    : "the verdict applies, but only while the record's route enforces. Retries will then";
  return (
    `For ${retentionText(records)}, ${protection} get ${reply}${condition}. ` +
    "If an operation did not run, it will stay undone. After that time, a retry executes."
  );
}

/**
 * Returns what the operator has entered, as members of a request to resolve a record.
 * @type {() => Change}
 */
export function enteredChange() {
  const status = byId("status").value;
  const body = byId("body").value;

  /** @type {Change} */
  const change = { reason: byId("reason").value };
  if (status) change.status = Number(status);
  if (body) {
    change.body = body;
    change.content_type = "application/json";
  }
  return change;
}
