// The overview page. The server keeps only totals, so the timelines are built from successive
// polls.

import { recordPages, request } from "./api.js";
import { DEFAULTS, byId, element, relativeTime, routeLabel, showRows, svgElement } from "./dom.js";

export const POLL_SECONDS = 5;
const TIMELINE_SECONDS = 300;
/** How much of its interval a bar of a timeline covers. */
const BAR_WIDTH_RATIO = 0.8;

/** The label of each count in the totals of a route. */
const SERIES = {
  executed: "Executed",
  prevented: "Prevented",
  rejected: "Rejected",
  unknown: "Unknown",
  cancelled: "Cancelled",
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

/**
 * Counts the unknown records. Reads only the first page, so that polling stays cheap during an
 * incident.
 */
export async function refreshUnknownCount() {
  let count = "?";
  try {
    const firstPage = await recordPages({ state: "unknown" }).next();
    const { records, cursor } = firstPage.value;
    count = cursor ? `${records.length}+` : `${records.length}`;
    byId("unknown-detail").textContent = cursor
      ? "This count is incomplete. Open the list to load more records."
      : "Unknown outcomes from all instances that share this store";
  } catch (error) {
    byId("unknown-detail").textContent = error.message;
  }

  const isNone = count === "0";
  showFigure("unknown-count", count, isNone ? "success" : "warning");
  byId("unknown-badge").textContent = count;
  byId("unknown-badge").hidden = isNone;
}

/** Sets the large text of a tile. `tone` is the CSS class that gives it a color. */
function showFigure(id, text, tone) {
  byId(id).textContent = text;
  byId(id).className = `figure ${tone}`;
}

function showProtection(routes) {
  const counts = {};
  for (const protection of Object.keys(PROTECTION)) counts[protection] = 0;
  for (const route of routes.filter(isExpectedToProtect)) counts[route.protection] += 1;

  const { label, tone } = overallProtection(routes, counts);
  showFigure("protection", label, tone);

  const parts = [];
  for (const [protection, count] of Object.entries(counts)) {
    const description = protection === "problem" ? "with problems" : protection;
    if (count) parts.push(`${count} ${description}`);
  }
  byId("protection-detail").textContent = parts.length
    ? `Routes: ${parts.join(", ")}`
    : "No request has been protected";
}

/**
 * Sums up the routes, given how many have each `protection`. The result is green only if
 * `oncegate report --check` would pass, and a route enforces.
 */
function overallProtection(routes, counts) {
  const hasProblems = routes.some((route) => route.problems.length);
  if (hasProblems) return { label: "Problems found", tone: "error" };

  if (counts.protected) {
    if (counts.unverified) return { label: "Partly verified", tone: "warning" };
    if (counts.observed) return { label: "Partly protected", tone: "primary" };
    return { label: "Protected", tone: "success" };
  }

  if (counts.unverified) return { label: "Unverified", tone: "warning" };
  if (counts.observed) return { label: "Only observing", tone: "warning" };

  // `counts` omits unverified defaults.
  const hasUnverifiedDefaults = routes.some((route) => route.protection === "unverified");
  if (hasUnverifiedDefaults) return { label: "Unverified", tone: "warning" };
  return { label: "Not protected", tone: "error" };
}

/**
 * Returns false for defaults that have protected nothing, because all traffic may match the other
 * routes.
 */
function isExpectedToProtect({ name, protection }) {
  return name !== DEFAULTS || !["unverified", "off"].includes(protection);
}

function showHealth({ ready, reasons, version }) {
  showFigure("health", ready ? "Ready" : "Not ready", ready ? "neutral" : "error");

  const details = [...reasons, `oncegate ${version} at ${location.host}`];
  byId("health-detail").textContent = details.join(" · ");
}

function showConfiguration({ store, routes }) {
  const storeDetails = [`Store: ${store.kind}`, store.address, `namespace ${store.namespace}`];
  byId("store").textContent = storeDetails.filter(Boolean).join(" · ");

  const rows = routes.map(({ name, mode, methods, host, path }) => {
    const pattern = path === null ? "Any" : `${host ?? ""}${path}`;
    const cells = [routeLabel(name), mode, methods.join(", "), pattern];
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
    details.push(
      `${with_key.toLocaleString()} with a key, ${without_key.toLocaleString()} without`,
    );
  }

  const card = element("article", { class: "card stack" });
  card.append(element("h3", {}, badge, ` ${routeLabel(route.name)}`));
  card.append(element("p", { class: "muted" }, details.join(" · ")));

  if (route.lost_response) card.append(finding("After a lost response", "", route.lost_response));
  for (const problem of route.problems) card.append(finding("Problem", "notice error", problem));
  const causeClass = isExpected ? "notice warning" : "";
  for (const cause of route.causes) card.append(finding("So far", causeClass, cause));
  for (const note of route.notes) card.append(finding("Note", "notice warning", note));
  return card;
}

function finding(label, className, { message, remedy }) {
  const title = element("strong", {}, `${label}: `);
  const node = element("div", { class: className }, title, ...withCode(`${message}.`));

  if (remedy) {
    const sentence = `${remedy[0].toUpperCase()}${remedy.slice(1)}.`;
    node.append(element("p", { class: "muted" }, ...withCode(sentence)));
  }
  return node;
}

/** Splits `text` into nodes, with the parts between backticks as code. */
function withCode(text) {
  return text.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));
}

function showRoutes({ since, routes }) {
  const time = performance.now() / 1000;
  // A different `since` means that the instance restarted and its totals were reset.
  samples = samples.filter(
    (sample) => sample.since === since && time - sample.time <= TIMELINE_SECONDS,
  );
  samples.push({ since, time, routes });
  byId("since").replaceChildren("on this instance, which started ", relativeTime(since));

  const prevented = Object.values(routes).reduce((sum, totals) => sum + totals.prevented, 0);
  showFigure("prevented", prevented.toLocaleString(), prevented ? "success" : "neutral");

  const cards = [];
  for (const [route, totals] of Object.entries(routes)) {
    const hasRequests = SERIES_NAMES.some((series) => totals[series] > 0);
    if (!hasRequests) continue;

    const title = element("h3", {}, routeLabel(route));
    const charts = [totalsChart(totals), ...timeline(route, time)];
    cards.push(element("article", { class: "card stack" }, title, ...charts));
  }
  if (!cards.length) {
    cards.push(
      element("p", { class: "card placeholder" }, "No protected request has arrived yet."),
    );
  }
  byId("routes").replaceChildren(...cards);
}

/** Draws one horizontal bar per series. */
function totalsChart(totals) {
  const largest = Math.max(...SERIES_NAMES.map((series) => totals[series]));

  const chart = element("div");
  for (const series of SERIES_NAMES) {
    const count = totals[series];
    // Most routes have no clients that cancel.
    if (series === "cancelled" && !count) continue;

    // The minimum width keeps a small count visible next to a large one.
    const percent = count ? Math.max(1, (100 * count) / largest) : 0;
    const fill = svgElement("rect", { width: `${percent}%`, height: "100%" });
    const bar = svgElement("svg", { "aria-hidden": true }, fill);
    const total = element("strong", {}, count.toLocaleString());
    chart.append(element("div", { class: `total ${series}` }, SERIES[series], bar, total));
  }
  return chart;
}

/**
 * Draws one stacked bar per poll. The x axis is seconds before `now`, and the y axis is the rate
 * per second. Returns no nodes if there has been no request.
 */
function timeline(route, now) {
  const bars = [];
  let peak = 0;
  for (let index = 1; index < samples.length; index += 1) {
    const previous = samples[index - 1];
    const current = samples[index];
    const seconds = current.time - previous.time;

    let stacked = 0;
    for (const series of SERIES_NAMES) {
      const increase = totalIn(current, route, series) - totalIn(previous, route, series);
      const rate = increase / seconds;
      if (rate > 0) {
        stacked += rate;
        // The y axis of SVG points down, so the bars have negative coordinates.
        const position = { x: previous.time - now, y: -stacked };
        const size = { width: seconds * BAR_WIDTH_RATIO, height: rate };
        bars.push(svgElement("rect", { class: series, ...position, ...size }));
      }
    }
    peak = Math.max(peak, stacked);
  }
  if (!bars.length) return [];

  const viewBox = [-TIMELINE_SECONDS, -peak, TIMELINE_SECONDS, peak].join(" ");
  const attributes = {
    class: "timeline",
    viewBox,
    preserveAspectRatio: "none",
    "aria-hidden": true,
  };
  const chart = svgElement("svg", attributes, ...bars);
  const caption = `Last 5 minutes, while this page is open: peak ${peak.toFixed(1)}/s`;
  return [element("div", {}, chart, element("small", { class: "muted" }, caption))];
}

function totalIn(sample, route, series) {
  return sample.routes[route]?.[series] ?? 0;
}

const SHADOW_COLUMNS = [
  "would_execute",
  "would_replay",
  "would_block",
  "would_reject",
  "without_key",
  "not_observed",
  "duplicates",
];

function showShadow(routes) {
  byId("shadow-empty").hidden = routes.length > 0;
  byId("shadow-table").hidden = routes.length === 0;

  const rows = routes.map(({ name, shadow }) => {
    const cells = SHADOW_COLUMNS.map((column) => shadowCell(shadow[column]));
    return element("tr", {}, element("td", {}, routeLabel(name)), ...cells);
  });
  showRows(byId("shadow-rows"), rows);
}

/** `value` is a count, or an object with a count per label. */
function shadowCell(value) {
  if (typeof value === "number") return element("td", {}, value.toLocaleString());

  const counts = Object.entries(value);
  if (!counts.length) return element("td", {}, "0");

  const lines = counts.map(([label, count]) =>
    element("div", {}, `${count.toLocaleString()} × ${label}`),
  );
  return element("td", {}, ...lines);
}
