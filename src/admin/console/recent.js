// Shows the report's recent answers. `src/cli/report/recent.rs` prints the same facts as text.

import { element, pluralize, relativeTime, routeLabel, svgElement, withCode } from "./dom.js";

const MINUTES = 15;
/** How much of its minute a bar of a timeline covers. */
const BAR_WIDTH_RATIO = 0.8;

/** The parts of a timeline's bars, from the bottom. Each is also the CSS class of its color. */
const SERIES = ["executed", "replayed", "neutral", "warning", "error"];

const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
const totalOf = (rows) => sum(rows.map(({ count }) => count));
const isSuccess = ({ status, client_closed }) => status >= 200 && status < 300 && !client_closed;

function isProtected(route, { outcome }) {
  if (outcome === "abandoned") return route.mode === "enforce";
  return outcome !== null && outcome !== "unprotected";
}

/** Describes a group as, for example, "503 store-unavailable: the store is unreachable". */
function describe(group) {
  const { status, outcome, problem, cause } = group;
  if (status === null) return "the client left before the answer";
  // A 2xx is listed only because it was not protected, so only the cause matters.
  if (cause && isSuccess(group)) return cause;

  const text = `${status} ${problem ?? outcome}${cause ? `: ${cause}` : ""}`;
  return group.client_closed ? `${text}, but the client had left` : text;
}

/** Returns the nodes that say what requests with a key have got on all routes. */
export function recentAnswers({ routes, now }) {
  const groups = routes.flatMap((route) =>
    route.recent.map((group) => ({ ...group, route: route.name, isProtected: isProtected(route, group) })),
  );
  const unprotected = groups.filter((group) => !group.isProtected);
  const others = groups.filter((group) => group.isProtected && !isSuccess(group));
  const total = totalOf(groups) - totalOf(unprotected);

  let fact = groups.length ? "no request was protected" : "no request had a key";
  if (total) {
    const successes = (total - totalOf(others)).toLocaleString();
    fact = `${successes} of ${pluralize(total, "protected request")} got a 2xx`;
  }

  return [
    element("h2", {}, `In the last ${MINUTES} minutes, ${fact}.`),
    ...answerList("The others:", others, now),
    ...answerList("Not protected, although they had a key:", unprotected, now),
    ...routes.flatMap(refusals),
  ];
}

/** Lists `groups` with the largest first. Returns no nodes if there are none. */
function answerList(title, groups, now) {
  if (!groups.length) return [];

  const rows = new Map();
  for (const group of groups) {
    const text = describe(group);
    const key = JSON.stringify([group.route, text]);

    const row = rows.get(key) ?? { ...group, text, count: 0 };
    row.count += group.count;
    if (group.last_at > row.last_at) row.last_at = group.last_at;
    rows.set(key, row);
  }

  const largestFirst = [...rows.values()].sort((a, b) => b.count - a.count);
  const items = largestFirst.map((row) =>
    element(
      "li",
      { class: seriesOf(row) },
      element("strong", {}, row.count.toLocaleString()),
      element("span", {}, routeLabel(row.route)),
      element("span", {}, ...withCode(row.text)),
      element("span", { class: "muted" }, "last ", relativeTime(row.last_at, Date.parse(now))),
    ),
  );
  return [element("p", { class: "muted" }, title), element("ul", { class: "answers" }, ...items)];
}

/** Says what a shadow route would have refused. Returns no nodes if it has had no request. */
function refusals({ name, shadow }) {
  if (!shadow) return [];

  const reasons = Object.entries(shadow.would_reject).sort(([, a], [, b]) => b - a);
  const refused = sum(reasons.map(([, count]) => count));
  const observed = refused + shadow.would_execute + shadow.would_replay + shadow.would_block;
  if (!observed && !shadow.not_observed) return [];

  const share = `${refused.toLocaleString()} of ${observed.toLocaleString()}`;
  let text = `Enforcing ${routeLabel(name)} would have refused ${share} since the start`;
  if (refused) text += `: ${reasons.map(([reason]) => reason).join(", ")}`;
  if (shadow.not_observed) text += ` (${shadow.not_observed.toLocaleString()} more could not be evaluated)`;
  return [element("p", {}, text)];
}

function seriesOf(group) {
  if (group.status >= 500) return "error";
  if (!isSuccess(group)) return "warning";
  if (group.outcome === "unprotected") return "neutral";
  return group.outcome === "replayed" ? "replayed" : "executed";
}

/** Draws one stacked bar per minute of a route's answers. Returns no nodes if there are none. */
export function timeline(groups) {
  if (!groups.length) return [];

  const bars = [];
  let peak = 0;
  for (let minute = 0; minute < MINUTES; minute += 1) {
    let stacked = 0;
    for (const series of SERIES) {
      const inSeries = groups.filter((group) => seriesOf(group) === series);
      const height = sum(inSeries.map((group) => group.by_minute[minute]));
      if (!height) continue;

      // The y axis of SVG points down, so the bars have negative coordinates.
      stacked += height;
      bars.push(svgElement("rect", { class: series, x: minute, y: -stacked, width: BAR_WIDTH_RATIO, height }));
    }
    peak = Math.max(peak, stacked);
  }

  const viewBox = [0, -peak, MINUTES, peak].join(" ");
  const attributes = { class: "timeline", viewBox, preserveAspectRatio: "none", "aria-hidden": true };
  const caption = `Last ${MINUTES} minutes: up to ${pluralize(peak, "request")} a minute`;
  return [element("div", {}, svgElement("svg", attributes, ...bars), element("small", { class: "muted" }, caption))];
}
