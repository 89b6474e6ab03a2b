// The rule for all buttons on all pages: a repeated click, tap or key never confirms or repeats an action.
//
// A button rests after each press, while its action runs, and after the answer. A resting button is dimmed, and ignores
// presses. So does whatever has appeared under the pointer or got the focus, because that may be a dialog's button.
// Any other input ends the rest early: another key, typing, or moving the pointer away.
// A button with `data-repeatable`, such as "Next", is exempt.

import { make } from "./common.js";

/** Longer than the slowest double click that Windows can be set to, 900 ms. */
const REST_MS = 1000;
/** How far apart the taps of one finger may be. */
const NEAR_PX = 48;

/** The time at which each button's rest ends. It is Infinity while the button's action runs. */
const restEnds = new Map();
/** The last press of a button: its `point` (null for a key), and when its rest began. Null after any other input. */
let lastPress = null;

const explanation = make("p", { id: "ignored", className: "panel", role: "alert" });

/** Run the async function `action`. `button` ignores presses until shortly after the action has ended. */
export async function act(button, action) {
  rest(button, Infinity);
  try {
    await action();
  } finally {
    // The answer may put a different button under the pointer, or focus it.
    if (lastPress) lastPress.timeStamp = performance.now();
    rest(button, performance.now() + REST_MS);
  }
}

function rest(button, end) {
  restEnds.set(button, end);
  // `disabled` would take the keyboard focus away.
  button.ariaDisabled = "true";
  if (end === Infinity) return;
  setTimeout(() => {
    if (restEnds.get(button) === end) button.ariaDisabled = null;
  }, end - performance.now());
}

function endRests() {
  explanation.remove();
  lastPress = null;
  for (const [button, end] of restEnds) {
    if (end === Infinity) continue;
    restEnds.delete(button);
    button.ariaDisabled = null;
  }
}

const isNear = (one, other) => Math.hypot(one.x - other.x, one.y - other.y) <= NEAR_PX;

function ignore(event, text) {
  event.preventDefault();
  event.stopImmediatePropagation();
  explanation.textContent = text;
  // A screen reader doesn't announce anything outside of an open dialog.
  (document.querySelector("dialog[open]") ?? document.body).append(explanation);
}

// Every way to press a button causes a click, even Enter in a field of its form. Only a pointer's click has a `detail`.
// The events' own times are compared, because a busy page may handle them late.
addEventListener("click", (event) => {
  const { target, timeStamp, detail } = event, button = target.closest("button:not([data-repeatable])");
  const isRecent = lastPress && timeStamp < lastPress.timeStamp + REST_MS;
  const isRepeat = isRecent && (lastPress.point ? detail && isNear(event, lastPress.point) : !detail && button);
  explanation.remove();
  if (!button && !isRepeat) return;
  const end = restEnds.get(button) ?? 0;
  if (end === Infinity) {
    ignore(event, "A press was ignored, because the server hadn't answered the previous one yet.");
  } else if (timeStamp < end || (isRepeat && target.closest("a, button"))) {
    ignore(event, "A repeated press was ignored. If you meant it, wait a second and press again.");
  }
  // An ignored press also starts a rest, so that a series of any length counts as one press.
  lastPress = { point: detail ? { x: event.x, y: event.y } : null, timeStamp };
  if (button) rest(button, Math.max(end, timeStamp + REST_MS));
}, true);

addEventListener("keydown", (event) => {
  const { key, repeat, target } = event;
  // A held Enter would click again and again, also on a button that has got the focus since. Space clicks on release.
  if (repeat && key === "Enter" && !target.matches("textarea, [data-repeatable]")) event.preventDefault();
  if (!repeat && key !== "Enter" && key !== " ") endRests();
}, true);

addEventListener("input", endRests, true);

for (const type of ["pointermove", "pointerdown"]) {
  addEventListener(type, (event) => lastPress?.point && !isNear(event, lastPress.point) && endRests(), true);
}
