// The overview page.

import { request, storeRole } from "./api.js";
import { byId, element, pluralize, relativeTime, routeLabel, svgElement, withCode } from "./dom.js";
import { headline, recentAnswers } from "./recent.js";

export const POLL_SECONDS = 5;

const ONLY_CONFIRMED =
  "oncegate asks the API whether the request ran. If it did, a retry gets the result. " +
  "Otherwise a person must decide.";

/** Each `kind` of the report's `lost_response`, for a reader who does not know oncegate's terms. */
const AFTER_NO_ANSWER = {
  "executes-again": "a retry is sent to the API again, so the request may run twice.",
  unchecked: ONLY_CONFIRMED,
  "confirms-only": ONLY_CONFIRMED,
  automatic: "oncegate asks the API whether the request ran, and sends a retry only if it did not.",
};

/** The console's own views, which replace the report's advice to run a command. */
const UNKNOWN_VIEW = { href: "#unknown", text: "Review the requests that may have run" };
const VIEWS = {
  unresolved: UNKNOWN_VIEW,
  "unknown-outcomes": UNKNOWN_VIEW,
  "server-errors": { href: "#errors", text: "Review the server errors" },
};

/** The color of each problem type, as in the chart. Any other type is the client's mistake. */
const REJECTION_TONES = {
  "in-progress": "repeat",
  "response-not-stored": "repeat",
  "outcome-unknown": "unknown",
  "upstream-unreachable": "server-error",
  "upstream-timeout": "server-error",
  "store-unavailable": "server-error",
  "identity-unavailable": "server-error",
  overloaded: "server-error",
  draining: "server-error",
  "loop-detected": "server-error",
  "not-implemented": "server-error",
};

export async function refreshOverview() {
  let failure = "";
  try {
    const [overview, report] = await Promise.all([request("overview"), request("report")]);
    // A reload of the configuration can give the token another role.
    storeRole(overview.role);
    byId("headline").replaceChildren(...headline(report.summary));
    showFindings(report, overview.reasons);
    byId("recent").replaceChildren(...recentAnswers(report));
    showUnknownCount(report.unknown_records);
    showInstance(overview);
    showRoutes(
      report.routes.filter((route) => route.listed),
      overview.configuration.routes,
    );
  } catch (error) {
    failure = `${error.message} The figures below are out of date.`;
    for (const id of ["headline", "present", "recent", "notes"]) byId(id).replaceChildren();
  }

  byId("overview-error").textContent = failure;
  byId("overview-page").classList.toggle("stale", Boolean(failure));
}

function showUnknownCount(count) {
  byId("unknown-badge").textContent = count.toLocaleString();
  byId("unknown-badge").hidden = !count;
}

/** `reasons` says why the instance is not ready. The report has only those of the store. */
function showFindings({ summary: { present }, notes }, reasons) {
  const notReady = reasons
    .filter((reason) => !present.some(({ message }) => message.includes(reason)))
    .map((reason) => finding("error", { message: `this instance is not ready (${reason})` }));
  byId("present").replaceChildren(...notReady, ...present.map(concern));

  const otherNotes = notes.filter(({ kind }) => !present.some((shown) => shown.kind === kind));
  byId("notes").replaceChildren(...otherNotes.map(note));
}

function showInstance({ version, since, configuration: { store } }) {
  const storeDetails = [`Store: ${store.kind}`, store.address, `namespace ${store.namespace}`];
  const details = [`oncegate ${version} at ${location.host}`, ...storeDetails.filter(Boolean)];

  byId("instance").textContent = details.join(" · ");
  byId("since").replaceChildren("since this instance started ", relativeTime(since));
}

function showRoutes(routes, configured) {
  // A reload between the two requests can leave a route in only one of the lists.
  const cards = routes.flatMap((route) =>
    configured.filter(({ name }) => name === route.name).map((rule) => routeCard(route, rule)),
  );
  byId("routes").replaceChildren(...cards);
  byId("routes-title").hidden = !cards.length;
}

function routeCard(route, { methods, host, path }) {
  const tone = route.mode === "enforce" ? "primary" : "neutral";
  const badge = element("span", { class: `badge ${tone}` }, route.mode);
  // A `[defaults]` that is off has no rule to show, and its methods may all belong to a catch-all route.
  const rule = path || route.mode !== "off" ? `${methods.join(", ")} ${host ?? ""}${path ?? ""}` : "";
  const headers = route.key_like_headers.map((name) =>
    element("p", {}, "Requests without a key had the header ", element("code", {}, name), "."),
  );

  return element(
    "article",
    { class: "card stack" },
    element("h3", {}, `${routeLabel(route.name)} `, badge),
    element("code", { class: "muted" }, rule),
    ...countsChart(counts(route).filter(({ count }) => count > 0)),
    ...headers,
    ...afterNoAnswer(route.lost_response),
    ...route.notes.map(note),
  );
}

/** Says what a retry gets if the API does not answer, on an enforcing route that changes the default. */
function afterNoAnswer({ kind, message }) {
  if (kind === "operator" || kind === "unprotected") return [];

  const label = element("strong", {}, "If the API does not answer: ");
  return [element("p", { title: message }, label, AFTER_NO_ANSWER[kind] ?? message)];
}

function counts({ requests, shadow }) {
  const row = (label, tone, count) => ({ label, tone, count });
  const rows = (label, byName, toneOf = (type) => REJECTION_TONES[type] ?? "other") =>
    Object.entries(byName).map(([name, count]) => row(`${label}: ${name}`, toneOf(name), count));

  if (requests) {
    return [
      row("Executed", "executed", requests.executed),
      row("Server errors", "server-error", requests.server_errors),
      row("Replayed", "repeat", requests.replayed),
      row("Released", "other", requests.released),
      row("Unknown", "unknown", requests.unknown),
      row("Cancelled", "other", requests.cancelled),
      ...rows("Rejected", requests.rejected),
      row("Without a key", "unprotected", requests.without_key),
    ];
  }
  if (shadow) {
    return [
      row("Would execute", "executed", shadow.would_execute),
      row("Would replay", "repeat", shadow.would_replay),
      row("Would block", "repeat", shadow.would_block),
      ...rows("Would reject", shadow.would_reject),
      ...rows("Reached the API again", shadow.duplicates, () => "error"),
      row("Not observed", "unprotected", shadow.not_observed),
      row("Without a key", "unprotected", shadow.without_key),
    ];
  }
  return [];
}

function concern({ route, is_problem, ...content }) {
  // An unknown outcome keeps its color when it becomes a problem, and an outage is red before it does.
  const isFailure = is_problem ? content.kind !== "unresolved" : content.kind === "upstream-unreachable";
  return finding(isFailure ? "error" : "warning", content, route);
}

const note = (content) => finding("neutral", content);

const sentence = (text) => withCode(`${text[0].toUpperCase()}${text.slice(1)}.`.replace(/^Oncegate/, "oncegate"));

/** `tone` is the CSS class that gives the box its color. */
function finding(tone, { kind, message, remedy }, route) {
  const title = route ? withCode(`${routeLabel(route)}: ${message}.`) : sentence(message);
  const node = element("div", { class: `notice finding ${tone}` }, element("p", {}, ...title));

  const view = VIEWS[kind];
  if (view) node.append(element("a", { href: view.href }, view.text));
  else if (remedy) node.append(element("p", { class: "muted" }, ...sentence(remedy)));
  return node;
}

/** Draws one horizontal bar per row. Returns no nodes if there are none. */
function countsChart(rows) {
  const largest = Math.max(...rows.map(({ count }) => count));

  const bars = rows.map(({ label, tone, count }) => {
    // The minimum width keeps a small count visible next to a large one.
    const percent = Math.max(1, (100 * count) / largest);
    const fill = svgElement("rect", { width: `${percent}%`, height: "100%" });
    const bar = svgElement("svg", { "aria-hidden": true }, fill);
    const total = element("strong", {}, count.toLocaleString());
    return element("div", { class: `total ${tone}` }, label, bar, total);
  });
  return bars.length ? [element("div", {}, ...bars)] : [];
}
