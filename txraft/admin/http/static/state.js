// The browser for a machine's state. The server writes each value as a text, so no number is rounded here.

import { Browser, PAGE, addressOf, tableOf } from "./browser.js";
import { ask, byId, count, make, number, urlOf } from "./common.js";
import { MAX_SHOWN, showJson } from "./json.js";
import { databasePath } from "./tables.js";

/** A preview longer than this may not fit in its row, so its key becomes a link. */
const SHORT = 40;

const jump = byId("state-view").querySelector(".jump");
const browser = new Browser(byId("state-view"), "state", load);

export const showState = (query, about) => browser.show(query, about.name);

const isCut = (item) => item.preview.endsWith("...");

/** The view to link to for each kind of built-in part, since the part's raw fields mean little to a user. */
const VIEWS = {
  jobs: ["/#queues", "See its queues on the dashboard"],
  locks: ["/#locks", "See its locks on the dashboard"],
  schedule: ["/#schedules", "See its schedules on the dashboard"],
  database: ["#tables", "See its rows under Tables"],
};

const leadTo = (kind) => make("a", { href: VIEWS[kind][0] }, VIEWS[kind][1]);

/** The last answer of /v1/jobs. It is used as a fallback if the next one is late. */
let jobs = { parts: {} };

/** Return the kind of each of txraft's parts, also of a user's subclass, by path. */
async function partsNow() {
  jobs = await ask("/v1/jobs?count=1").catch(() => jobs);
  const kinds = new Map(Object.entries(jobs.parts));
  return databasePath() === null ? kinds : kinds.set(databasePath(), "database");
}

function rowOf(item, path, parts) {
  const href = addressOf("state", [...path, item.key]), name = [...path, item.key].join(".");
  if (parts.has(name)) return [make("a", { href }, item.key), item.type, leadTo(parts.get(name))];
  const hasParts = [...parts.keys()].some((each) => each.startsWith(`${name}.`));
  return [
    make(item.size || item.preview.length > SHORT ? "a" : "span", { href }, item.key || '""'),
    item.size === null ? item.type : `${item.type} · ${count(item.size, "item")}`,
    hasParts ? make("a", { href }, "See its parts") : make("code", {}, item.preview),
  ];
}

/** Return the page of one of txraft's parts. It shows what a subclass has added, and the private fields on request. */
function pageOfPart(kind, items, tableWith) {
  const own = items.filter(({ key }) => !key.startsWith("_")), hidden = items.filter(({ key }) => key.startsWith("_"));
  return make("div", { className: "of-part" },
    make("p", {}, leadTo(kind)),
    own.length ? tableWith(own) : "",
    hidden.length ? make("details", {}, make("summary", {}, "Private fields"), tableWith(hidden)) : "",
  );
}

async function load({ path, offset }, signal) {
  const [page, parts] = await Promise.all([ask("/v1/state/page", { path, offset, count: PAGE }, signal), partsNow()]);
  jump.hidden = !(page.size > PAGE);
  if (page.size === null) {
    const json = isCut(page) ? await beginningOf(path, signal) : page.preview;
    return { content: showJson(json, "`raftctl show` prints all of it."), total: null, note: page.type };
  }
  const tableWith = (items) => tableOf(["Key", "Type", "Value"], items.map((item) => rowOf(item, path, parts)), "items");
  const kind = parts.get(path.join("."));
  const content = kind ? pageOfPart(kind, page.items, tableWith) : tableWith(page.items);
  return { content, shown: page.items.length, total: page.size, note: `as of entry ${number(page.index)}` };
}

/** Fetch only the start of a value's JSON, slightly more than can be shown, since the value may be huge. */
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
