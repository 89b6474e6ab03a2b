// The browser for a machine's state. The server writes each value as a text, so no number is rounded here.

import { Browser, PAGE, addressOf, tableOf } from "./browser.js";
import { ask, byId, count, make, number, urlOf } from "./common.js";
import { MAX_SHOWN, showJson } from "./json.js";

/** A longer preview may not fit into its row, so its key is a link. */
const SHORT = 40;

const jump = byId("state-view").querySelector(".jump");
const browser = new Browser(byId("state-view"), "state", load);

export const showState = (query, about) => browser.show(query, about.name);

const isCut = (item) => item.preview.endsWith("...");

const rowOfDatabase = ({ key, type }) => [make("a", { href: "#tables" }, key), type, "Its rows are under Tables."];

async function load({ path, offset }, signal) {
  const page = await ask("/v1/state/page", { path, offset, count: PAGE }, signal);
  jump.hidden = !(page.size > PAGE);
  if (page.size === null) {
    const json = isCut(page) ? await beginningOf(path, signal) : page.preview;
    return { content: showJson(json, "`raftctl show` prints all of it."), total: null, note: page.type };
  }
  const rows = page.items.map((item) => item.type === "Database" && item.size === 0 ? rowOfDatabase(item) : [
    make(item.size || item.preview.length > SHORT ? "a" : "span", { href: addressOf("state", [...path, item.key]) }, item.key || '""'),
    item.size === null ? item.type : `${item.type} · ${count(item.size, "item")}`,
    make("code", {}, item.preview),
  ]);
  const content = tableOf(["Key", "Type", "Value"], rows, "items");
  return { content, shown: rows.length, total: page.size, note: `as of entry ${number(page.index)}` };
}

/** Return a little more than can be shown of a value's JSON. The value may be huge. */
async function beginningOf(path, signal) {
  const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify({ path }) };
  const response = await fetch(urlOf("/v1/state"), { ...options, signal });
  if (!response.ok) throw Object.assign(new Error(), { problem: (await response.json()).error });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (let piece; text.length <= MAX_SHOWN && !(piece = await reader.read()).done; ) text += piece.value;
  reader.cancel();
  return text;
}

jump.addEventListener("submit", (event) => {
  event.preventDefault();
  location.hash = addressOf("state", [...browser.path, byId("key").value]);
  byId("state-view").querySelector(".content").focus();
  jump.reset();
});
