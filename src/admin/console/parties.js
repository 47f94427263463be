// Shows the four parties to a request, and their troubles.

import { capitalized, element, sentence } from "./dom.js";

/** Each severity of the report has a mark, so that its color is never the only sign. */
const MARKS = { note: "i", warning: "!", problem: "✕" };

export const mark = (severity) =>
  element("span", { class: "mark", role: "img", "aria-label": severity }, MARKS[severity]);

export function partyBox({ party, name, fact, trouble }) {
  const heading = element("h2", {}, name);
  const box = element("li", { class: "card party", "data-key": party }, heading);

  if (trouble) {
    box.classList.add(trouble.severity);
    heading.append(mark(trouble.severity));
    box.append(element("strong", {}, capitalized(trouble.title)));
  }
  box.append(element("p", { class: "muted" }, capitalized(fact)));
  return box;
}

export function troubleNotice({ party_name, kind, severity, title, details, remedy }) {
  return element(
    "div",
    { class: `notice finding ${severity}`, "data-key": kind },
    element("h3", {}, mark(severity), `${party_name}: ${title}`),
    element("div", {}, ...details.map((detail) => element("span", {}, ...sentence(detail), " "))),
    element("p", { class: "muted" }, ...sentence(remedy)),
  );
}
