// Ignores the repeats of a key or a click, which would otherwise act on whatever the first one has
// put under the focus or the pointer.

/** How far apart the two taps of a double tap can be. */
const DOUBLE_TAP_MS = 1000;
const DOUBLE_TAP_PIXELS = 30;

/**
 * The latest click by a pointer, unless the operator has entered something since.
 * @type {MouseEvent | undefined}
 */
let previous;

/** @type {(event: Event | undefined, selector: string) => boolean} */
const isOn = (event, selector) => event?.target instanceof Element && Boolean(event.target.closest(selector));

/**
 * A touch screen or a remote desktop may report a double click as two single ones.
 * @type {(first: MouseEvent, second: MouseEvent) => boolean}
 */
function isDoubleTap(first, second) {
  const distance = Math.hypot(second.clientX - first.clientX, second.clientY - first.clientY);
  return second.timeStamp - first.timeStamp < DOUBLE_TAP_MS && distance < DOUBLE_TAP_PIXELS;
}

/** @type {(click: MouseEvent) => boolean} */
function isRepeat(click) {
  if (click.detail > 1) return isOn(click, "dialog") || isOn(previous, "dialog");
  return isOn(click, "#confirm") && previous !== undefined && isDoubleTap(previous, click);
}

/** @type {(click: MouseEvent) => void} */
function ignoreRepeatedClick(click) {
  // A key that activates a control also fires a click, with a count of zero.
  if (!click.detail) return;

  if (isRepeat(click)) {
    click.preventDefault();
    click.stopPropagation();
  }
  previous = click;
}

addEventListener("click", ignoreRepeatedClick, { capture: true });
addEventListener("input", () => (previous = undefined));

// Space needs no such rule, because it activates a control only when it is released.
addEventListener("keydown", (event) => {
  if (event.key === "Enter" && event.repeat && !isOn(event, "textarea")) event.preventDefault();
});
