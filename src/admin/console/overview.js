// The overview page. The server keeps only totals, so the timelines are built from successive polls.

import { recordPages, request } from "./api.js";
import { byId, element, relativeTime, svgElement } from "./dom.js";

export const POLL_SECONDS = 5;
const TIMELINE_SECONDS = 300;
const SERIES = { executed: "Executed", replayed: "Replayed", rejected: "Rejected", unknown: "Unknown" };
const SERIES_NAMES = Object.keys(SERIES);

/** Recent `/overview` responses, oldest first, each with its arrival `time` in seconds. */
let samples = [];

export async function refreshOverview() {
  let failure = "";
  try {
    const [overview, report] = await Promise.all([request("overview"), request("report")]);
    const detail = [...overview.reasons, `oncegate ${overview.version} at ${location.host}`].join(" · ");
    showFigure("health", overview.ready ? "Ready" : "Not ready", overview.ready ? "success" : "error");
    byId("health-detail").textContent = detail;
    showConfiguration(overview.configuration);
    showRoutes(overview);
    showReport(report);
    showShadow(report.routes.filter((route) => route.shadow));
  } catch (error) {
    failure = `${error.message} The figures below are out of date.`;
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

function showConfiguration({ store, routes }) {
  byId("store").textContent = store.kind;
  byId("store-detail").textContent = [store.address, `namespace ${store.namespace}`].filter(Boolean).join(" · ");
  const rows = routes.map(({ name, mode, methods, host, path }) => {
    const cells = [name, mode, methods.join(", "), path === null ? "All other paths" : (host ?? "") + path];
    return element("tr", {}, ...cells.map((text) => element("td", {}, text)));
  });
  byId("route-rows").replaceChildren(...rows);
}

/** Shows the server's findings as they are, like `oncegate report`. */
function showReport({ routes, notes }) {
  const cards = routes.map((route) => {
    const { with_key, without_key } = route.requests ?? {};
    const counts = route.requests && `${with_key.toLocaleString()} with a key, ${without_key.toLocaleString()} without`;
    const detail = element("span", { class: "muted" }, [route.mode, counts].filter(Boolean).join(" · "));
    return element(
      "article",
      { class: "card stack" },
      element("h3", {}, `${route.name} `, detail),
      ...(route.lost_response ? [finding("After a lost response", "", route.lost_response)] : []),
      ...route.causes.map((cause) => finding("Unverified", "notice warning", cause)),
      ...route.problems.map((problem) => finding("Problem", "notice error", problem)),
      ...route.notes.map((note) => finding("Note", "notice warning", note)),
    );
  });
  byId("guarantees").replaceChildren(...cards);
  byId("report-notes").replaceChildren(...notes.map((note) => finding("Note", "", note)));
}

function finding(label, className, { message, remedy }) {
  const advice = remedy ? [element("p", { class: "muted" }, `${remedy[0].toUpperCase()}${remedy.slice(1)}.`)] : [];
  return element("div", { class: className }, element("strong", {}, `${label}: `), `${message}.`, ...advice);
}

function showRoutes({ since, routes }) {
  const time = performance.now() / 1000;
  // A different `since` means that the instance restarted and its totals were reset.
  samples = samples.filter((sample) => sample.since === since && time - sample.time <= TIMELINE_SECONDS);
  samples.push({ since, time, routes });
  byId("since").replaceChildren("on this instance, which started ", relativeTime(since));
  const cards = Object.entries(routes)
    .filter(([, totals]) => SERIES_NAMES.some((series) => totals[series] > 0))
    .map(([route, totals]) => {
      const title = element("h3", {}, route === "_defaults" ? "Requests that match no route" : route);
      return element("article", { class: "card stack" }, title, totalsChart(totals), timeline(route, time));
    });
  if (!cards.length) cards.push(element("p", { class: "card placeholder" }, "No protected request has arrived yet."));
  byId("routes").replaceChildren(...cards);
}

function totalsChart(totals) {
  const largest = Math.max(...SERIES_NAMES.map((series) => totals[series]));
  const rows = SERIES_NAMES.map((series) => {
    // Keep a small count visible next to a large one.
    const percent = totals[series] && Math.max(1, (100 * totals[series]) / largest);
    const fill = svgElement("rect", { width: `${percent}%`, height: "100%" });
    const bar = svgElement("svg", { "aria-hidden": true }, fill);
    const total = element("strong", {}, totals[series].toLocaleString());
    return element("div", { class: `total ${series}` }, SERIES[series], bar, total);
  });
  return element("div", {}, ...rows);
}

/** Draws one stacked bar per poll. The x axis is seconds before `now`, and the y axis is the rate per second. */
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
  const viewBox = [-TIMELINE_SECONDS, -peak, TIMELINE_SECONDS, peak].join(" ");
  const attributes = { class: "timeline", viewBox, preserveAspectRatio: "none", "aria-hidden": true };
  const caption = `Last 5 minutes, while this page is open: ${peak ? `peak ${peak.toFixed(1)}/s` : "no requests"}`;
  return element("div", {}, svgElement("svg", attributes, ...bars), element("small", { class: "muted" }, caption));
}

const SHADOW_COLUMNS = [
  "would_execute", "would_replay", "would_block", "would_reject", "without_key", "not_observed", "duplicates",
];

function showShadow(routes) {
  byId("shadow-empty").hidden = routes.length > 0;
  byId("shadow-table").hidden = routes.length === 0;
  const rows = routes.map(({ name, shadow }) =>
    element("tr", {}, element("td", {}, name), ...SHADOW_COLUMNS.map((column) => shadowCell(shadow[column]))),
  );
  byId("shadow-rows").replaceChildren(...rows);
}

/** `value` is a count, or an object with a count per label. */
function shadowCell(value) {
  if (typeof value === "number") return element("td", {}, value.toLocaleString());
  const lines = Object.entries(value)
    .map(([label, count]) => element("div", {}, `${count.toLocaleString()} × ${label}`));
  return element("td", {}, ...(lines.length ? lines : ["0"]));
}
