// Shows a text of JSON without parsing it: JSON.parse would round large integers, and change the order of keys.

import { element, make, number } from "./common.js";

export const MAX_SHOWN = 100_000;
const MAX_LINE = 60;
const MAX_INDENT = 20;
/** A text, which may be cut off; a number or a word; or a single sign. */
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"?|[^\s"[\]{},:]+|\S/g;

/** Return an element with the JSON. If that is very long, it has the beginning, and the `advice`. */
export function showJson(json, advice) {
  const shown = make("pre", { className: "json", tabIndex: 0 }, indented(json.slice(0, MAX_SHOWN)));
  if (json.length <= MAX_SHOWN) return shown;
  const note = `These are the first ${number(MAX_SHOWN)} characters. ${advice}`;
  return make("div", {}, shown, element("p", note, { className: "quiet" }));
}

/** Return the JSON of each value in an array of flat arrays. */
export function cellsOf(json) {
  const rows = [];
  for (const [token] of json.slice(1).matchAll(TOKEN)) {
    if (token === "[") rows.push([]);
    else if (token !== "]" && token !== ",") rows.at(-1).push(token);
  }
  return rows;
}

/** Return JSON, or its beginning, with one item on each line. Short arrays and objects stay on one line. */
function indented(json) {
  const levels = [{ items: [""] }];
  const close = (bracket) => {
    const { opening, items } = levels.pop(), flat = opening + items.join(", ") + bracket;
    const outer = `\n${"  ".repeat(Math.min(levels.length - 1, MAX_INDENT))}`, inner = `${outer}  `;
    add(flat.length <= MAX_LINE ? flat : opening + inner + items.join(`,${inner}`) + (bracket && outer + bracket));
  };
  const add = (text) => levels.at(-1).items.push(levels.at(-1).items.pop() + text);
  for (const [token] of json.matchAll(TOKEN)) {
    if (token === "[" || token === "{") levels.push({ opening: token, items: [""] });
    else if (token === "]" || token === "}") close(token);
    else if (token === ",") levels.at(-1).items.push("");
    else add(token === ":" ? ": " : token);
  }
  while (levels.length > 1) close("");
  return levels[0].items[0];
}
