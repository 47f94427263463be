// Shows the report's summary of the recent answers, which the server has grouped and worded.

import { element, pluralize, routeLabel, svgElement, withCode } from "./dom.js";

const MINUTE_MS = 60_000;
/** How much of its minute a bar of the chart covers. */
const BAR_WIDTH_RATIO = 0.8;
/** The least height of a failure in the chart, as a share of the busiest minute, so that its color shows. */
const MIN_FAILURE_SHARE = 0.04;
const FAILURES = ["unknown", "server-error"];

/** The legend of each class of answers, which is also the CSS class of its color. */
const LEGEND = {
  executed: "2xx or redirect to the next page",
  repeat: "Repeat, not executed again",
  unprotected: "Not protected",
  other: "Refused or other",
  unknown: "Unknown outcome",
  "server-error": "Server error",
};

/** Returns the nodes that say what requests with a key have got on all routes. `now` is in Unix milliseconds. */
export function recentAnswers(summary, now) {
  const period = element("span", { class: "muted" }, `${summary.period}: `);
  const headline = element("h2", { id: "headline" }, period, `${summary.headline}.`);
  if (!summary.chart.length) return [headline];

  return [
    headline,
    element("div", { class: "traffic" }, repeats(summary.repeats), chart(summary.chart, now)),
    ...answerList("Other answers", summary.others),
    ...answerList("Not protected", summary.unprotected),
  ];
}

function repeats({ count, parts }) {
  return element(
    "div",
    { id: "repeats", class: "repeat" },
    element("strong", {}, count.toLocaleString()),
    element("h3", {}, `repeated ${count === 1 ? "request" : "requests"} not executed again`),
    ...parts.map((part) => element("p", { class: "muted" }, part)),
  );
}

/** Returns no nodes if there are no rows. */
function answerList(title, rows) {
  if (!rows.length) return [];

  const items = rows.map((row) =>
    element(
      "li",
      { class: row.class, "data-key": `${row.route} ${row.text}` },
      element("strong", {}, row.count.toLocaleString()),
      element("span", {}, routeLabel(row.route)),
      element("span", {}, ...withCode(row.text)),
      element("span", { class: "muted" }, `${row.age} ago`),
    ),
  );
  return [element("h3", {}, title), element("ul", { class: "answers", "data-key": title }, ...items)];
}

/** Draws one stacked bar per minute. */
function chart(allSeries, now) {
  const totals = allSeries[0].by_minute.map((_, minute) =>
    allSeries.reduce((sum, series) => sum + series.by_minute[minute], 0),
  );
  const peak = Math.max(...totals);

  const tops = totals.map(() => 0);
  const bars = [];
  for (const series of allSeries) {
    const minHeight = FAILURES.includes(series.class) ? peak * MIN_FAILURE_SHARE : 0;
    for (const [minute, count] of series.by_minute.entries()) {
      if (!count) continue;

      // The y axis of SVG points down, so the bars have negative coordinates.
      const height = Math.max(count, minHeight);
      tops[minute] += height;
      const position = { x: minute + (1 - BAR_WIDTH_RATIO) / 2, y: -tops[minute] };
      bars.push(svgElement("rect", { class: series.class, ...position, width: BAR_WIDTH_RATIO, height }));
    }
  }

  const top = Math.max(...tops);
  const viewBox = [0, -top, totals.length, top].join(" ");
  const attributes = { class: "timeline", viewBox, preserveAspectRatio: "none", "aria-hidden": true };
  const drawing = svgElement("svg", attributes, ...bars);
  const scale = element("p", {}, `Up to ${pluralize(peak, "request")} a minute. Times are in UTC.`);
  return element("figure", {}, scale, drawing, timeAxis(totals.length, now), legend(allSeries));
}

/** Labels each of the `minutes` that end with `now`, which is in Unix milliseconds. */
function timeAxis(minutes, now) {
  const labels = Array.from({ length: minutes }, (_, minute) => {
    const time = new Date(now - (minutes - 1 - minute) * MINUTE_MS);
    return element("span", {}, time.toISOString().replace(/.*T(.{5}).*/, "$1"));
  });
  return element("div", { class: "times", "aria-hidden": true }, ...labels);
}

function legend(allSeries) {
  const keys = allSeries.map((series) => element("span", { class: `key ${series.class}` }, LEGEND[series.class]));
  return element("figcaption", {}, ...keys);
}
