// The overview page. The server keeps only totals, so the timelines are built from successive
// polls.

import { request, storeRole } from "./api.js";
import { byId, element, pluralize, relativeTime, routeLabel, svgElement } from "./dom.js";

export const POLL_SECONDS = 5;
const TIMELINE_SECONDS = 300;
/** How much of its interval a bar of a timeline covers. */
const BAR_WIDTH_RATIO = 0.8;

/** The counts that a timeline shows. Each is also the CSS class that gives it a color. */
const SERIES_NAMES = [
  "executed",
  "server_errors",
  "replayed",
  "released",
  "rejected",
  "unknown",
  "cancelled",
];

const SENT_AGAIN = "a retry is sent to the API again, so the request may run twice.";
const ONLY_CONFIRMED =
  "oncegate asks the API whether the request ran. If it did, a retry gets the result. " +
  "Otherwise a person must decide.";

/** Each `kind` of the report's `lost_response`, for a reader who does not know oncegate's terms. */
const AFTER_NO_ANSWER = {
  unprotected: SENT_AGAIN,
  "executes-again": SENT_AGAIN,
  unchecked: ONLY_CONFIRMED,
  "confirms-only": ONLY_CONFIRMED,
  automatic: "oncegate asks the API whether the request ran, and sends a retry only if it did not.",
};

/** Recent `/overview` responses, oldest first, each with its arrival `time` in seconds. */
let samples = [];

export async function refreshOverview() {
  let failure = "";
  try {
    const [overview, report] = await Promise.all([request("overview"), request("report")]);
    // A reload of the configuration can give the token another role.
    storeRole(overview.role);
    addSample(overview);
    showFindings(report, overview);
    showUnknownCount(report.unknown_records);
    showInstance(overview);
    showRoutes(report.routes, overview.configuration.routes);
  } catch (error) {
    failure = `${error.message} The figures below are out of date.`;
    byId("findings").replaceChildren();
    showFigure("health", "Unreachable", "error");
  }

  byId("overview-error").textContent = failure;
  byId("overview-page").classList.toggle("stale", Boolean(failure));
}

function showUnknownCount(count) {
  byId("unknown-badge").textContent = count.toLocaleString();
  byId("unknown-badge").hidden = !count;
}

/** Sets the large text of a tile. `tone` is the CSS class that gives it a color. */
function showFigure(id, text, tone) {
  byId(id).textContent = text;
  byId(id).className = `figure ${tone}`;
}

/** Shows the problems of the instance and of all routes, and then the instance's notes. */
function showFindings(report, { ready }) {
  const { problems, notes, routes } = report;
  const hasNote = (name) => notes.some(({ kind }) => kind === name);

  const nodes = problems.map((problem) => finding("Problem", "notice error", problem));
  for (const route of routes) {
    const label = `Problem in ${routeLabel(route.name)}`;
    nodes.push(...route.problems.map((problem) => finding(label, "notice error", problem)));
  }

  if (report.unknown_records) {
    const count = pluralize(report.unknown_records, "unknown outcome");
    nodes.push(banner("#unknown", `${count} to resolve`));
  }
  if (report.recent_suspected_duplicates) {
    const count = pluralize(report.recent_suspected_duplicates, "suspected duplicate");
    nodes.push(headline("warning", `${count} in the last hour`));
  }
  if (hasNote("server-errors")) nodes.push(banner("#errors", "Stored server errors to check"));
  if (hasNote("upstream-unreachable")) nodes.push(headline("error", "The API is unreachable"));

  if (!nodes.length) {
    // Green would distract from a note such as a store that is not durable.
    const tone = ready && !notes.length ? "success" : "neutral";
    nodes.push(headline(tone, "No problems found"));
  }
  byId("findings").replaceChildren(...nodes, ...notes.map(note));
}

const headline = (tone, text) => element("strong", { class: `notice ${tone}` }, text);
const banner = (href, text) => element("a", { class: "notice warning", href }, text);

function showInstance({ ready, reasons, version, since, routes, configuration: { store } }) {
  showFigure("health", ready ? "Ready" : "Not ready", ready ? "neutral" : "error");
  const details = [...reasons, `oncegate ${version} at ${location.host}`];
  byId("health-detail").textContent = details.join(" · ");

  const storeDetails = [`Store: ${store.kind}`, store.address, `namespace ${store.namespace}`];
  byId("store").textContent = storeDetails.filter(Boolean).join(" · ");
  byId("since").replaceChildren("on this instance, which started ", relativeTime(since));

  const replayed = Object.values(routes).reduce((sum, totals) => sum + totals.replayed, 0);
  showFigure("replayed", replayed.toLocaleString(), "neutral");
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
  const headers = route.key_like_headers.map((name) =>
    element("p", {}, "Requests without a key had the header ", element("code", {}, name), "."),
  );

  return element(
    "article",
    { class: "card stack" },
    element("h3", {}, `${routeLabel(route.name)} `, badge),
    element("code", { class: "muted" }, `${methods.join(", ")} ${host ?? ""}${path ?? ""}`),
    ...countsChart(counts(route).filter(({ count }) => count > 0)),
    ...headers,
    ...timeline(route.name, samples.at(-1).time),
    ...afterNoAnswer(route.lost_response),
    ...route.notes.map(note),
  );
}

/** Says what a retry gets if the API does not answer. Returns no nodes for the default. */
function afterNoAnswer({ kind, message }) {
  if (kind === "operator") return [];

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
      row("Server errors", "server_errors", requests.server_errors),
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

/** Splits `text` into nodes, with the parts between backticks as code. */
function withCode(text) {
  return text.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));
}

function addSample({ since, routes }) {
  const time = performance.now() / 1000;
  // A different `since` means that the instance restarted and its totals were reset.
  samples = samples.filter(
    (sample) => sample.since === since && time - sample.time <= TIMELINE_SECONDS,
  );
  samples.push({ since, time, routes });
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
