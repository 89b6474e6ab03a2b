// The page "Application": the machine's class, and the choice between its methods, its state and its tables.
// The URL fragment selects the view, so the browser's Back button and bookmarks work.

import {
  ask, byId, duration, isOperator, isTyped, make, noAnswer, number, pause, showOthers, urlOf, write,
} from "./common.js";
import { showDoc } from "./forms.js";
import { showMethods } from "./methods.js";
import { showState } from "./state.js";
import { hasDatabase, showTables } from "./tables.js";

const PAUSE_MS = 1000;
const RETRY_MS = 5000;

let health = null;
let counts = [];
/** The answer of /v1/methods. It is null for the monitoring token, and until the server can serve. */
let about = null;
/** The last /v1/methods request: the machine version it was for, when to retry, and the error if it failed. */
let asked = { version: null, retryAt: 0, refusal: null };
let lost = null;

function showAbout() {
  const name = about?.name ?? (health.machine.name || "State machine");
  const version = about?.version || health.machine.version.split(",")[0];
  byId("name").textContent = name;
  document.title = `${name} · ${health.server_id} · txraft`;
  write(byId("seen-from"), `seen from ${health.server_id}`);
  write(byId("version"), version ? `version ${version}` : "");
  showDoc(byId("doc"), counts.length ? about?.doc ?? "" : aboutPlugin());
  const uptime = health.servers.find((each) => each.server_id === health.server_id)?.uptime_s ?? null;
  write(byId("meaning"), `The counts are those of this server since its start${uptime ? `, ${duration(uptime)} ago` : ""}. `
    + "Every server runs every command, also when it replays its log. A query runs on one server, and a watch runs it "
    + "again after new entries. Every exception counts as an error.");
}

function aboutPlugin() {
  const address = health.servers.find((each) => each.server_id === health.server_id)?.client_address;
  const advice = "With a class of your own, derived from `txraft.Machine`, this page has a form for each method and a "
    + "browser for the state.";
  if (health.machine.name !== "kv") {
    return "This state machine is a plugin that takes its commands as bytes. Use its own client"
      + `${address ? ` at \`${address}\`` : ""} to call it.\n\n${advice}`;
  }
  const [, host, port] = address?.match(/^\[?(.*?)\]?:(\d+)$/) ?? [];
  return "This cluster runs txraft's key-value store. Any Redis client can read and write it"
    + `${host ? `, such as \`redis-cli -h ${host} -p ${port}\`` : ""}. \`SCAN 0\` lists keys.\n\n${advice}`;
}

/** Show the machine's own metrics from /metrics. A plugin has no method counts, but it may have these. */
async function showFigures() {
  const request = fetch(urlOf("/metrics"), { signal: AbortSignal.timeout(RETRY_MS) });
  const text = await request.then((response) => response.text()).catch(noAnswer);
  const figures = [...text.matchAll(/^txraft_(?:machine|plugin)_(\w+) (\S+)$/gm)].map(([, name, value]) => {
    const shown = Number.isInteger(+value) ? number(+value) : value;
    return make("div", {}, make("dt", {}, name.replaceAll("_", " ")), make("dd", {}, shown));
  });
  byId("figures").hidden = !figures.length;
  if (byId("figures").textContent !== figures.map((each) => each.textContent).join("")) {
    byId("figures").replaceChildren(...figures);
  }
}

/** Return what keeps this page from working; empty if nothing does. */
function obstacle() {
  if (lost) return `${lost.message} What you see below is out of date.`;
  const { verdict, servers } = health, down = servers.filter((each) => each.state === "down").map((each) => each.server_id);
  // The summary would count the seconds of an outage, and a screen reader would announce each one.
  if (verdict.state === "unavailable") return verdict.outlook ? `${verdict.outlook} Down: ${down.join(", ")}.` : verdict.summary;
  return asked.refusal ? `This server can't call methods or show the state now. ${asked.refusal.message}` : "";
}

function showNotice() {
  const limited = "You see names and counts only. Forms and the state need an operator's token or certificate.";
  const warning = obstacle();
  byId("notice").dataset.state = warning && "warning";
  write(byId("notice"), warning || (isOperator || !counts.length ? "" : limited));
  showOthers(health, lost, "application");
  byId("groups").classList.toggle("out-of-date", Boolean(lost));
}

/** Fetch the machine's description from /v1/methods: initially, and whenever the active version or code changes. */
async function describe() {
  const version = JSON.stringify([health.machine, counts.map((each) => each.name)]);
  if (version === asked.version && Date.now() < asked.retryAt) return;
  const mine = (asked = { version, retryAt: Infinity, refusal: asked.refusal });
  const signal = AbortSignal.timeout(RETRY_MS);
  const answer = await ask("/v1/methods", {}, signal)
    .then(async (found) => ({ ...found, hasDatabase: await hasDatabase(signal) }))
    .catch((error) => error);
  if (asked !== mine) return;
  asked.refusal = answer instanceof Error ? answer : null;
  if (asked.refusal) {
    asked.retryAt = Date.now() + RETRY_MS;
  } else {
    const isFirst = !about;
    about = answer;
    byId("views").querySelector("[href='#tables']").hidden = !about.hasDatabase;
    if (isFirst) showView();
  }
  show();
}

function show() {
  showNotice();
  if (!health) return;
  showAbout();
  // Wait for the description, or rows without forms would be shown briefly.
  if (isOperator && !about && !asked.refusal) return;
  showMethods(counts, about);
  byId("views").hidden = !about;
  if (!about) byId("methods-view").hidden = !counts.length;
}

function showView() {
  if (!about) return;
  const [wanted, query] = location.hash.slice(1).split("?");
  const view = ["state", "tables"].includes(wanted) ? wanted : "methods";
  for (const link of byId("views").children) {
    const isShown = link.hash === `#${view}`;
    byId(`${link.hash.slice(1)}-view`).hidden = !isShown;
    link.ariaCurrent = isShown ? "page" : null;
  }
  if (view === "state") showState(new URLSearchParams(query), about);
  if (view === "tables") showTables(new URLSearchParams(query));
}

addEventListener("hashchange", showView);

for (;;) {
  try {
    const counted = isTyped ? ask("/v1/counts") : { methods: [] };
    [health, { methods: counts }] = await Promise.all([ask("/v1/health"), counted]);
    if (!counts.length) await showFigures();
    else if (isOperator) describe().catch(reportError);
    lost = null;
  } catch (error) {
    lost = error;
  }
  show();
  await pause(document.hidden || !counts.length ? RETRY_MS : PAUSE_MS);
}
