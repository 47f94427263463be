// The overview page.

import { request, storeRole } from "./api.js";
import { byId, element, pluralize, relativeTime, routeLabel, svgElement, withCode } from "./dom.js";
import { recentAnswers } from "./recent.js";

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

export async function refreshOverview() {
  let failure = "";
  try {
    const [overview, report] = await Promise.all([request("overview"), request("report")]);
    // A reload of the configuration can give the token another role.
    storeRole(overview.role);
    byId("recent").replaceChildren(...recentAnswers(report));
    showFindings(report);
    showUnknownCount(report.unknown_records);
    showInstance(overview);
    showRoutes(report.routes.filter((route) => route.listed), overview.configuration.routes);
  } catch (error) {
    failure = `${error.message} The figures below are out of date.`;
    byId("recent").replaceChildren();
    byId("findings").replaceChildren();
    showHealth("Unreachable", "error");
  }

  byId("overview-error").textContent = failure;
  byId("overview-page").classList.toggle("stale", Boolean(failure));
}

function showUnknownCount(count) {
  byId("unknown-badge").textContent = count.toLocaleString();
  byId("unknown-badge").hidden = !count;
}

/** `tone` is the CSS class that gives the text a color. */
function showHealth(text, tone) {
  byId("health").textContent = text;
  byId("health").className = tone;
}

/** Shows the problems of the instance and of all routes, the unknown outcomes, and the notes. */
function showFindings(report) {
  const { problems, notes, routes } = report;

  const nodes = problems.map((problem) => finding("Problem", "notice error", problem));
  for (const route of routes) {
    const label = `Problem in ${routeLabel(route.name)}`;
    nodes.push(...route.problems.map((problem) => finding(label, "notice error", problem)));
  }

  if (report.unknown_records) {
    const count = pluralize(report.unknown_records, "unknown outcome");
    nodes.push(element("a", { class: "notice warning", href: "#unknown" }, `${count} to resolve`));
  }
  byId("findings").replaceChildren(...nodes, ...notes.map(note));
}

function showInstance({ ready, reasons, version, since, routes, configuration: { store } }) {
  showHealth(ready ? "Ready" : "Not ready", ready ? "neutral" : "error");
  const details = [...reasons, `oncegate ${version} at ${location.host}`];
  byId("health-detail").textContent = details.join(" · ");

  const storeDetails = [`Store: ${store.kind}`, store.address, `namespace ${store.namespace}`];
  byId("store").textContent = storeDetails.filter(Boolean).join(" · ");
  byId("since").replaceChildren("on this instance, which started ", relativeTime(since));

  const replayed = Object.values(routes).reduce((sum, totals) => sum + totals.replayed, 0);
  byId("replayed").textContent = `${pluralize(replayed, "response")} replayed`;
}

function showRoutes(routes, configured) {
  // A reload between the two requests can leave a route in only one of the lists.
  const cards = routes.flatMap((route) =>
    configured.filter(({ name }) => name === route.name).map((rule) => routeCard(route, rule)),
  );
  byId("routes").replaceChildren(...cards);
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
  const rows = (label, tone, byName) =>
    Object.entries(byName).map(([name, count]) => row(`${label}: ${name}`, tone, count));

  if (requests) {
    return [
      row("Executed", "executed", requests.executed),
      row("Server errors", "server-error", requests.server_errors),
      row("Replayed", "replayed", requests.replayed),
      row("Released", "released", requests.released),
      row("Unknown", "unknown", requests.unknown),
      row("Cancelled", "cancelled", requests.cancelled),
      ...rows("Rejected", "rejected", requests.rejected),
      row("Without a key", "neutral", requests.without_key),
    ];
  }
  if (shadow) {
    return [
      row("Would execute", "executed", shadow.would_execute),
      row("Would replay", "replayed", shadow.would_replay),
      row("Would block", "replayed", shadow.would_block),
      ...rows("Would reject", "rejected", shadow.would_reject),
      ...rows("Reached the API again", "error", shadow.duplicates),
      row("Not observed", "neutral", shadow.not_observed),
      row("Without a key", "neutral", shadow.without_key),
    ];
  }
  return [];
}

const note = (content) => finding("Note", "notice warning", content);

function finding(label, className, { message, remedy }) {
  const title = element("strong", {}, `${label}: `);
  const node = element("div", { class: className }, title, ...withCode(`${message}.`));

  if (remedy) {
    const sentence = `${remedy[0].toUpperCase()}${remedy.slice(1)}.`;
    node.append(element("p", { class: "muted" }, ...withCode(sentence)));
  }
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
