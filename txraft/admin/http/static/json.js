// Displays JSON text without parsing it: JSON.parse would round large integers, and change the order of keys.

import { element, make, number } from "./common.js";

export const MAX_SHOWN = 100_000;
const MAX_LINE = 60;
const MAX_INDENT = 20;
/** A JSON token: a string, which may be truncated; a number or a literal; or a single punctuation character. */
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"?|[^\s"[\]{},:]+|\S/g;

/** Return an element that displays the JSON. Very long JSON is truncated, and followed by `advice`. */
export function showJson(json, advice) {
  const shown = make("pre", { className: "json", tabIndex: 0 }, indented(json.slice(0, MAX_SHOWN)));
  if (json.length <= MAX_SHOWN) return shown;
  const note = `These are the first ${number(MAX_SHOWN)} characters. ${advice}`;
  return make("div", {}, shown, element("p", note, { className: "quiet" }));
}

/** Split a JSON array of flat arrays into rows of cells, each of which is still JSON text. */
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
