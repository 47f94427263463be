// Lists the live instances that share the store. Whoever can write to the store chooses their texts.

import { element } from "./dom.js";

/** @type {(instance: LiveInstance) => HTMLElement} */
function row({ id, name, text, errors }) {
  const facts = element("span", { class: "muted" }, text);
  const item = element("li", { "data-key": id }, element("strong", {}, name), " ", facts);

  if (errors.length) item.append(" ", element("span", { class: "badge error" }, `Errors: ${errors.join(", ")}`));
  return item;
}

/** @type {(instances: LiveInstance[]) => HTMLElement[]} */
export function instanceList(instances) {
  const heading = element("h2", { id: "instances-title" }, `${instances.length.toLocaleString()} instances`);

  // A long list scrolls, so the keyboard must be able to reach it.
  return [heading, element("ul", { tabindex: 0, "aria-labelledby": heading.id }, ...instances.map(row))];
}
