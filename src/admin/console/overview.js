// The overview page. It lays out the report, whose parts the server has chosen and worded.

import { isReadOnly, request, storePermissions } from "./api.js";
import { absoluteTime, byId, capitalized, element, routeLabel, sentence, svgElement, withCode } from "./dom.js";
import { notice, partyBox } from "./findings.js";
import { instanceList } from "./instances.js";
import { recentAnswers } from "./recent.js";
import { storeRoutes } from "./routes.js";
import { update } from "./update.js";

export const POLL_SECONDS = 5;

const show = (id, nodes) => update(byId(id), nodes);
const isRouteNote = ({ severity, party, routes }) => severity === "note" && !party && routes.length > 0;

export async function refreshOverview() {
  let failure = "";
  try {
    const [overview, report] = await Promise.all([request("overview"), request("report")]);
    // A reload of the configuration can change what the token is allowed to do.
    storePermissions(overview);
    storeRoutes(overview, report);
    showSummary(report);
    showUnknownCount(report.unknown_records);
    showInstance(overview, report.instances);
    showRoutes(report, overview.configuration.routes);
  } catch (error) {
    failure = `${error.message} The figures below are out of date.`;
    for (const id of ["parties", "urgent", "recent", "notes", "instances"]) show(id, []);
  }

  show("overview-error", failure ? [new Text(failure)] : []);
  byId("overview-page").classList.toggle("stale", Boolean(failure));
}

function showSummary({ findings, summary, instances, now }) {
  const urgent = findings.filter(({ severity }) => severity !== "note");
  const notes = findings.filter((finding) => finding.severity === "note" && !isRouteNote(finding));
  const boxes = summary.parties.map((party) => partyBox(party, urgent));

  const names = new Map(summary.parties.map(({ party, name }) => [party, name]));
  const namedNotice = (finding) => notice(finding, names.get(finding.party) ?? routeLabel(finding.routes[0]));

  show("parties", boxes);
  show("urgent", urgent.map(namedNotice));
  show("notes", notes.map(namedNotice));

  // The predictions cover all instances, and the recent answers only this one.
  const recent = recentAnswers(summary, Date.parse(now));
  const predictions = summary.predictions.map(({ route, text }) =>
    element("p", {}, `Enforcing ${routeLabel(route)} ${text}`),
  );
  show("recent", instances.length > 1 ? recent : [...recent, ...predictions]);
  show("instances", instances.length > 1 ? [...instanceList(instances), ...predictions] : []);
}

function showUnknownCount(count) {
  byId("unknown-badge").textContent = count.toLocaleString();
  byId("unknown-badge").hidden = !count;
}

function showInstance({ version, since, configuration: { store } }, instances) {
  const storeDetails = [`Store: ${store.kind}`, store.address, `namespace ${store.namespace}`];
  const details = [`oncegate ${version} at ${location.host}`, ...storeDetails.filter(Boolean)];

  show("instance", [new Text(details.join(" · "))]);
  if (instances.length > 1) show("since", [new Text("since each instance started")]);
  else show("since", [new Text("since this instance started at "), absoluteTime(since)]);
}

function showRoutes({ routes, findings }, configured) {
  const rules = new Map(configured.map((rule) => [rule.name, rule]));
  const notes = Map.groupBy(findings.filter(isRouteNote), (note) => note.routes[0]);

  // A reload between the two requests can leave a route in only one of the lists.
  const cards = routes
    .filter((route) => route.listed && rules.has(route.name))
    .map((route) => routeCard(route, rules.get(route.name), notes.get(route.name) ?? []));
  show("routes", cards);
  byId("routes-title").hidden = !cards.length;
}

function routeCard({ name, mode, card, lost_response }, { methods, host, path }, notes) {
  // A `[defaults]` that is off has no rule to show, and its methods may all belong to a catch-all route.
  const rule = path || mode !== "off" ? `${methods.join(", ")} ${host ?? ""}${path ?? ""}` : "";
  const duplicates = card.duplicates.map((row) => ({ ...row, label: `reached the API again: ${row.label}` }));
  const facts = card.facts.filter((fact) => !isReadOnly() || fact !== lost_response.remedy);

  return element(
    "article",
    { class: "card stack", "data-key": name },
    element("h3", {}, `${routeLabel(name)} `, element("span", { class: `badge ${mode}` }, mode)),
    element("code", { class: "muted" }, rule),
    ...countsChart([...card.predictions, ...duplicates, ...card.counts]),
    ...facts.map((fact) => element("p", {}, ...sentence(fact))),
    ...notes.map((note) => notice(note)),
  );
}

/** Draws one horizontal bar per row. Returns no nodes if there are none. */
function countsChart(rows) {
  const largest = Math.max(...rows.map(({ count }) => count));

  const bars = rows.map((row) => {
    const label = element("span", {}, capitalized(row.label));
    if (row.hint) label.append(element("small", { class: "muted" }, ...withCode(row.hint)));

    // The minimum width keeps a small count visible next to a large one.
    const percent = Math.max(1, (100 * row.count) / largest);
    const fill = svgElement("rect", { width: `${percent}%`, height: "100%" });
    const bar = svgElement("svg", { "aria-hidden": true }, fill);
    const total = element("strong", {}, row.count.toLocaleString());
    return element("div", { class: `total ${row.class}`, "data-key": row.label }, label, bar, total);
  });
  return bars.length ? [element("div", {}, ...bars)] : [];
}
