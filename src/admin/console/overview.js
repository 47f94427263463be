// The overview page. The server keeps only totals, so the timelines are built from successive polls.

import { recordPages, request } from "./api.js";
import { DEFAULTS, byId, element, relativeTime, routeLabel, showRows, svgElement } from "./dom.js";

export const POLL_SECONDS = 5;
const TIMELINE_SECONDS = 300;
const SERIES = {
  executed: "Executed", prevented: "Prevented", rejected: "Rejected", unknown: "Unknown", cancelled: "Cancelled",
};
const SERIES_NAMES = Object.keys(SERIES);

/** The label and the color of each value of a route's `protection`. */
const PROTECTION = {
  problem: { label: "Problem", tone: "error" },
  unverified: { label: "Unverified", tone: "warning" },
  protected: { label: "Protected", tone: "success" },
  observed: { label: "Observed", tone: "primary" },
  off: { label: "Off", tone: "neutral" },
};

/** Recent `/overview` responses, oldest first, each with its arrival `time` in seconds. */
let samples = [];

export async function refreshOverview() {
  let failure = "";
  try {
    const [overview, report] = await Promise.all([request("overview"), request("report")]);
    showProtection(report.routes);
    showHealth(overview);
    showConfiguration(overview.configuration);
    showRoutes(overview);
    showReport(report);
    showShadow(report.routes.filter((route) => route.shadow));
  } catch (error) {
    failure = `${error.message} The figures below are out of date.`;
    showFigure("protection", "Not known", "warning");
    showFigure("health", "Unreachable", "error");
  }
  byId("overview-error").textContent = failure;
  byId("overview-page").classList.toggle("stale", Boolean(failure));
}

/** Reads only the first page, so that polling stays cheap during an incident. */
export async function refreshUnknownCount() {
  let count = "?";
  try {
    const { records, cursor } = (await recordPages({ state: "unknown" }).next()).value;
    count = `${records.length}${cursor ? "+" : ""}`;
    byId("unknown-detail").textContent = cursor
      ? "This count is incomplete. Open the list to load more records."
      : "Unknown outcomes from all instances that share this store";
  } catch (error) {
    byId("unknown-detail").textContent = error.message;
  }
  showFigure("unknown-count", count, count === "0" ? "success" : "warning");
  Object.assign(byId("unknown-badge"), { textContent: count, hidden: count === "0" });
}

function showFigure(id, textContent, tone) {
  Object.assign(byId(id), { textContent, className: `figure ${tone}` });
}

/** Sums up the routes. The tile is green only if `oncegate report --check` would pass, and a route enforces. */
function showProtection(routes) {
  const counted = routes.filter(isExpectedToProtect);
  const count = (protection) => counted.filter((route) => route.protection === protection).length;

  if (routes.some((route) => route.problems.length)) showFigure("protection", "Problems found", "error");
  else if (count("unverified") && count("protected")) showFigure("protection", "Partly verified", "warning");
  else if (count("unverified")) showFigure("protection", "Unverified", "warning");
  else if (count("protected") && count("observed")) showFigure("protection", "Partly protected", "primary");
  else if (count("protected")) showFigure("protection", "Protected", "success");
  else if (count("observed")) showFigure("protection", "Only observing", "warning");
  else if (routes.some((route) => route.protection === "unverified")) showFigure("protection", "Unverified", "warning");
  else showFigure("protection", "Not protected", "error");

  const parts = Object.keys(PROTECTION)
    .filter(count)
    .map((protection) => `${count(protection)} ${protection === "problem" ? "with problems" : protection}`);
  byId("protection-detail").textContent = parts.length ? `Routes: ${parts.join(", ")}` : "No request has been protected";
}

/** Returns false for defaults that have protected nothing, because all traffic may match the other routes. */
function isExpectedToProtect({ name, protection }) {
  return name !== DEFAULTS || !["unverified", "off"].includes(protection);
}

function showHealth({ ready, reasons, version }) {
  showFigure("health", ready ? "Ready" : "Not ready", ready ? "neutral" : "error");
  byId("health-detail").textContent = [...reasons, `oncegate ${version} at ${location.host}`].join(" · ");
}

function showConfiguration({ store, routes }) {
  const storeDetails = [`Store: ${store.kind}`, store.address, `namespace ${store.namespace}`];
  byId("store").textContent = storeDetails.filter(Boolean).join(" · ");

  const rows = routes.map(({ name, mode, methods, host, path }) => {
    const cells = [routeLabel(name), mode, methods.join(", "), path === null ? "Any" : (host ?? "") + path];
    return element("tr", {}, ...cells.map((text) => element("td", {}, text)));
  });
  showRows(byId("route-rows"), rows);
}

/** Shows the server's findings as they are, like `oncegate report`. */
function showReport({ routes, notes }) {
  byId("guarantees").replaceChildren(...routes.map(routeCard));
  byId("report-notes").replaceChildren(...notes.map((note) => finding("Note", "", note)));
}

function routeCard(route) {
  const isExpected = isExpectedToProtect(route);
  const { label, tone } = PROTECTION[route.protection];
  const badge = element("span", { class: `badge ${isExpected ? tone : "neutral"}` }, label);

  const details = [route.mode];
  if (route.requests) {
    const { with_key, without_key } = route.requests;
    details.push(`${with_key.toLocaleString()} with a key, ${without_key.toLocaleString()} without`);
  }

  return element(
    "article",
    { class: "card stack" },
    element("h3", {}, badge, ` ${routeLabel(route.name)}`),
    element("p", { class: "muted" }, details.join(" · ")),
    ...(route.lost_response ? [finding("After a lost response", "", route.lost_response)] : []),
    ...route.problems.map((problem) => finding("Problem", "notice error", problem)),
    ...route.causes.map((cause) => finding("So far", isExpected ? "notice warning" : "", cause)),
    ...route.notes.map((note) => finding("Note", "notice warning", note)),
  );
}

function finding(label, className, { message, remedy }) {
  const sentence = remedy && `${remedy[0].toUpperCase()}${remedy.slice(1)}.`;
  const advice = sentence ? [element("p", { class: "muted" }, ...withCode(sentence))] : [];
  const title = element("strong", {}, `${label}: `);
  return element("div", { class: className }, title, ...withCode(`${message}.`), ...advice);
}

/** Splits `text` into nodes, with the parts between backticks as code. */
function withCode(text) {
  return text.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));
}

function showRoutes({ since, routes }) {
  const time = performance.now() / 1000;
  // A different `since` means that the instance restarted and its totals were reset.
  samples = samples.filter((sample) => sample.since === since && time - sample.time <= TIMELINE_SECONDS);
  samples.push({ since, time, routes });
  byId("since").replaceChildren("on this instance, which started ", relativeTime(since));

  const prevented = Object.values(routes).reduce((sum, totals) => sum + totals.prevented, 0);
  showFigure("prevented", prevented.toLocaleString(), prevented ? "success" : "neutral");

  const cards = Object.entries(routes)
    .filter(([, totals]) => SERIES_NAMES.some((series) => totals[series] > 0))
    .map(([route, totals]) => {
      const title = element("h3", {}, routeLabel(route));
      return element("article", { class: "card stack" }, title, totalsChart(totals), ...timeline(route, time));
    });
  if (!cards.length) cards.push(element("p", { class: "card placeholder" }, "No protected request has arrived yet."));
  byId("routes").replaceChildren(...cards);
}

function totalsChart(totals) {
  const largest = Math.max(...SERIES_NAMES.map((series) => totals[series]));
  // Most routes have no clients that cancel.
  const shown = SERIES_NAMES.filter((series) => series !== "cancelled" || totals.cancelled > 0);
  const rows = shown.map((series) => {
    // Keep a small count visible next to a large one.
    const percent = totals[series] && Math.max(1, (100 * totals[series]) / largest);
    const fill = svgElement("rect", { width: `${percent}%`, height: "100%" });
    const bar = svgElement("svg", { "aria-hidden": true }, fill);
    const total = element("strong", {}, totals[series].toLocaleString());
    return element("div", { class: `total ${series}` }, SERIES[series], bar, total);
  });
  return element("div", {}, ...rows);
}

/**
 * Draws one stacked bar per poll. The x axis is seconds before `now`, and the y axis is the rate per second.
 * Returns no nodes if there has been no request.
 */
function timeline(route, now) {
  const bars = [];
  let peak = 0;
  for (const [index, sample] of samples.slice(1).entries()) {
    const previous = samples[index];
    const seconds = sample.time - previous.time;
    let top = 0;
    for (const series of SERIES_NAMES) {
      const height = ((sample.routes[route]?.[series] ?? 0) - (previous.routes[route]?.[series] ?? 0)) / seconds;
      if (!(height > 0)) continue;
      top += height;
      bars.push(svgElement("rect", { class: series, x: previous.time - now, y: -top, width: seconds * 0.8, height }));
    }
    peak = Math.max(peak, top);
  }
  if (!bars.length) return [];

  const viewBox = [-TIMELINE_SECONDS, -peak, TIMELINE_SECONDS, peak].join(" ");
  const attributes = { class: "timeline", viewBox, preserveAspectRatio: "none", "aria-hidden": true };
  const caption = `Last 5 minutes, while this page is open: peak ${peak.toFixed(1)}/s`;
  return [element("div", {}, svgElement("svg", attributes, ...bars), element("small", { class: "muted" }, caption))];
}

const SHADOW_COLUMNS = [
  "would_execute", "would_replay", "would_block", "would_reject", "without_key", "not_observed", "duplicates",
];

function showShadow(routes) {
  byId("shadow-empty").hidden = routes.length > 0;
  byId("shadow-table").hidden = routes.length === 0;
  const rows = routes.map(({ name, shadow }) =>
    element("tr", {}, element("td", {}, routeLabel(name)), ...SHADOW_COLUMNS.map((key) => shadowCell(shadow[key]))),
  );
  showRows(byId("shadow-rows"), rows);
}

/** `value` is a count, or an object with a count per label. */
function shadowCell(value) {
  if (typeof value === "number") return element("td", {}, value.toLocaleString());
  const lines = Object.entries(value)
    .map(([label, count]) => element("div", {}, `${count.toLocaleString()} × ${label}`));
  return element("td", {}, ...(lines.length ? lines : ["0"]));
}
