// Knows which routes enforce. A record stays listed after its route has stopped enforcing, but no
// retry is checked against it.

import { countRecords, routeLabel } from "./dom.js";

const MAY_HAVE_RUN =
  "A retry can reach your API and run the operation again, whatever your verdict. " +
  "One may already have done so without changing the record, so check your backend.";

/**
 * The routes in the latest response of `/overview`, if there has been one.
 * @type {ConfiguredRoute[] | undefined}
 */
let configured;

/**
 * The other instances that may not recognize the retries of a route, by its name. It comes from the
 * latest response of `/report`, if there has been one.
 * @type {Map<string, string[] | undefined> | undefined}
 */
let differsOn;

/**
 * Takes the responses of `/overview` and `/report`, and fires `routes` on the window.
 * @type {(overview: { configuration: { routes: ConfiguredRoute[] } }, report?: { routes: ReportedRoute[] }) => void}
 */
export function storeRoutes({ configuration }, report) {
  configured = configuration.routes;
  if (report) differsOn = new Map(report.routes.map((route) => [route.name, route.differs_on]));
  dispatchEvent(new Event("routes"));
}

/**
 * Says why the route of `record` may not enforce, or returns "" if it does.
 * @type {(record: ListedRecord) => string}
 */
function enforcementGap({ route: name, method }) {
  if (!configured) return "may not enforce, because oncegate has not yet sent its mode";

  const route = configured.find((other) => other.name === name);
  // A route that was only renamed, for example, still finds its records.
  if (!route) return "no longer exists, so it does not enforce, unless another has taken its place";
  if (route.mode === "shadow") return "does not enforce, because it is in shadow mode";
  if (route.mode !== "enforce") return "does not enforce, because it is off";

  // A completed record no longer has its method.
  const hasMethod = method ? route.methods.includes(method) : route.methods.length > 0;
  if (!hasMethod) return "does not enforce for this request's method";

  if (!differsOn) return "may not enforce on every instance, because oncegate has not yet sent their modes";
  const others = differsOn.get(route.name);
  return others ? `does not enforce on every instance, or not alike: it may differ on ${others.join(", ")}` : "";
}

/** @type {(records: ListedRecord[]) => boolean} */
export const areEnforced = (records) => !records.some(enforcementGap);

/**
 * Names the routes of `records` that may not enforce, or returns "" if all do.
 * @type {(records: ListedRecord[]) => string}
 */
export function enforcementWarning(records) {
  /** @type {(record: ListedRecord) => string} */
  const describe = (record) => `The route “${routeLabel(record.route)}” ${enforcementGap(record)}`;

  const sentences = [...Map.groupBy(records.filter(enforcementGap), describe)].map(([text, group]) =>
    group.length === records.length ? `${text}.` : `${text} (${countRecords(group.length)}).`,
  );
  return sentences.length ? `${sentences.join(" ")} ${MAY_HAVE_RUN}` : "";
}
