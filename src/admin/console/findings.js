// Shows the report's findings, and the four parties to a request.

import { isReadOnly } from "./api.js";
import { capitalized, element, sentence, withCode } from "./dom.js";

/** Each severity has a mark, so that its color is never the only sign. */
const MARKS = { note: "i", warning: "!", error: "✕" };

/** The kinds whose next step is a list of records. The link usually takes the place of the remedy. */
const LINKS = {
  unresolved: { href: "#unknown", text: "the requests that may have run" },
  "stored-server-error": { href: "#errors", text: "the server errors" },
  "shadow-duplicates": { href: "#duplicates", text: "the duplicates", keepsRemedy: true },
};

const mark = (severity) => element("span", { class: "mark", role: "img", "aria-label": severity }, MARKS[severity]);

/** Shows a party with the first of `findings` that is its own. */
export function partyBox({ party, name, fact }, findings) {
  const heading = element("h2", {}, name);
  const box = element("li", { class: "card party", "data-key": party }, heading);

  const finding = findings.find((other) => other.party === party);
  if (finding) {
    box.classList.add(finding.severity);
    heading.append(mark(finding.severity));
    box.append(element("strong", {}, ...withCode(capitalized(finding.title))));
  }
  box.append(element("p", { class: "muted" }, capitalized(fact)));
  return box;
}

/**
 * `subject` is the name of the party or the route, if the title needs one. The read-only role gets
 * the facts, and is asked for no action.
 */
export function notice({ kind, severity, has_ended, title, details, remedy }, subject) {
  if (isReadOnly() && kind === "unresolved") title = title.replace(/ to resolve$/, "");

  const node = element(
    "div",
    { class: `notice finding ${severity}`, "data-key": kind },
    element("h3", {}, mark(severity), ...withCode(subject ? `${subject}: ${title}` : capitalized(title))),
    element("div", {}, ...details.map((detail) => element("span", {}, ...sentence(detail), " "))),
  );
  node.classList.toggle("ended", has_ended);

  const link = LINKS[kind];
  if (remedy && !isReadOnly() && (!link || link.keepsRemedy)) node.append(element("p", {}, ...sentence(remedy)));
  if (link)
    node.append(element("a", { href: link.href }, isReadOnly() ? capitalized(link.text) : `Review ${link.text}`));
  return node;
}
