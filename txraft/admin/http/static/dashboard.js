// The dashboard: it polls its server, and shows the verdict, the servers, the load and the events.

import { openChange } from "./change.js";
import { showCharts } from "./charts.js";
import {
  ask, byId, capital, clock, duration, element, isOperator, isTyped, number, pageOf, pause, showList, showOthers,
  write,
} from "./common.js";
import { markJobsStale, showJobs } from "./jobs.js";

const HEALTH_MS = 400;
const HISTORY_MS = 1000;
const FEW_EVENTS = 5;
const REPLICAS = { equal: "replicas equal", differs: "replicas differ", "not checked": "replicas not compared" };
const STATES = { up: "Up", warning: "Has a problem", out: "Can't serve", down: "Down" };

let health = null;
let answeredAt = Date.now();
let events = [];

function showHealth() {
  const { verdict, servers, server_id } = health;
  const word = verdict.state === "healthy" && verdict.migration ? "Migrating" : capital(verdict.state);
  showState(verdict.state, word, [verdict.migration, verdict.outlook || noOutlook(verdict)].filter(Boolean).join(" "));
  write(byId("seen-from"), `seen from ${server_id}`);
  write(byId("term"), servers.length ? `term ${number(health.term)} · ${REPLICAS[health.replicas]}` : "none yet");
  write(byId("machine"), servers.length ? activeOf(health.machine, servers) : "");
  showList(byId("problems"), verdict.problems, "problem", (_, at) => `${at}`, (item, problem) => {
    write(item.querySelector(".sentence"), problem.sentence);
    write(item.querySelector(".advice"), problem.advice);
  });
  showQuorum(verdict.failures_survived === null ? [] : servers.filter(isVoter), verdict.failures_survived);
  showList(byId("servers"), servers, "server", (server) => server.server_id, showServer);
  byId("add").hidden = !offersChanges();
}

const offersChanges = () => isOperator && health.leader_id && health.verdict.failures_survived !== null;

function activeOf({ name, version, fingerprint }, servers) {
  if (!version && !fingerprint) return name && `State machine: ${name}`;
  // Two versions of a package may have the same code.
  const packages = new Set(servers.filter((each) => each.has_active_code).map((each) => each.distribution));
  const code = withPackage(`code ${fingerprint}`, [...packages].filter(Boolean).sort().join(", "));
  return `Active: ${name} ${versionsOf(version)}`.trim() + (fingerprint && ` · ${code}`);
}

function withPackage(code, distribution) {
  return distribution ? `${code} (${distribution})` : code;
}

/** Return "v2 (mails v1)" for "2,mails=1". Parts that have their active version are left out. */
function versionsOf(own, active = "") {
  const [version, ...parts] = own.split(",");
  const others = parts.filter((part) => !active.split(",").includes(part)).map((part) => part.replace("=", " v"));
  return others.length ? `v${version} (${others.join(", ")})` : version && `v${version}`;
}

function machineOf({ machine_version, fingerprint, has_active_code, distribution, code_failed, changed_keys }) {
  const version = machine_version && `${health.machine.name} ${versionsOf(machine_version, health.machine.version)}`;
  const other = fingerprint === health.machine?.fingerprint ? "changed dependency" : `changed code ${fingerprint}`;
  const changed = changed_keys?.length ? `changed key ${changed_keys.join(", ")}` : other;
  const code = has_active_code ? "active code" : has_active_code === false ? changed : `code ${fingerprint}`;
  const failed = code_failed && "FAILED on standby";
  return [version, fingerprint && withPackage(code, distribution), failed].filter(Boolean).join(" · ");
}

const noOutlook = (verdict) =>
  verdict.failures_survived === null ? "This server serves no clients." : "The cluster takes no writes.";
const isVoter = (server) => server.role === "leader" || server.role.startsWith("voter");
const hasFailed = (server) => server.state === "down" || server.state === "out";

function showState(state, word, outlook) {
  const isLost = state === "lost";
  byId("verdict").dataset.state = state;
  write(byId("state"), word);
  write(byId("outlook"), outlook);
  document.title = `${word} · ${health?.server_id ?? location.host} · txraft`;
  byId("details").classList.toggle("stale", isLost);
  showOthers(health, isLost);
  byId("problems").hidden = isLost;
}

function showQuorum(voters, spare) {
  const needed = Math.floor(voters.length / 2) + 1;
  const working = Math.min(Math.max(needed + spare, 0), voters.length);
  byId("quorum").hidden = !voters.length;
  byId("pips").replaceChildren(...voters.map((_, at) => element("span", "", { className: at < working ? "" : "failed" })));
  write(byId("quorum-text"), `${working} of ${voters.length} voters working, ${needed} needed`);
}

function showServer(card, server) {
  const part = (name) => card.querySelector(`.${name}`);
  const isLeader = server.role === "leader";
  card.dataset.state = server.state;
  part("role").classList.toggle("leader", isLeader);
  write(part("role"), server.role === "voter" && !hasFailed(server) && health.leader_id ? "Follower" : capital(server.role));
  write(part("state"), STATES[server.state] + (server.down_s === null ? "" : ` for ${duration(server.down_s)}`));
  const link = card.querySelector("h3 a");
  const page = server.server_id !== health.server_id && pageOf(server.admin_address);
  write(link, server.server_id);
  page ? link.setAttribute("href", page) : link.removeAttribute("href");
  write(part("note"), noteOf(server));
  write(part("machine"), machineOf(server));
  part("machine").classList.toggle("changed", server.has_active_code === false);
  write(part("lag"), number(server.lag));
  write(part("clients"), number(server.clients));
  write(part("uptime"), duration(server.uptime_s));
  write(part("version"), server.version && `txraft ${server.version}`);
  const offered = {
    transfer: server.role === "voter" && !hasFailed(server) && server.has_active_code !== false,
    replace: hasFailed(server),
    remove: health.servers.length > 1,
  };
  for (const button of card.querySelectorAll("button")) {
    button.hidden = !offered[button.dataset.change] || !offersChanges();
    button.setAttribute("aria-label", `${button.textContent}: ${server.server_id}`);
  }
}

function noteOf(server) {
  if (server.state === "down") return capital(server.why_down);
  if (server.state !== "up") {
    const about = health.verdict.problems.filter((problem) => problem.server_ids.includes(server.server_id));
    return capital([...new Set(about.map((problem) => problem.code.replaceAll("_", " ")))].join(", "));
  }
  if (server.address !== server.server_id) return `Moved to ${server.address}`;
  return server.client_address && `Clients connect to ${server.client_address}`;
}

// Show that the connection is lost, so that a stale "Healthy" doesn't stay on the screen.
function showLost(error) {
  const name = health?.server_id ?? "The server";
  const silence = `${name} hasn't answered this page for ${duration((Date.now() - answeredAt) / 1000)}.`;
  showState("lost", "No connection", `${error.problem ? error.message : silence} What you see below is out of date.`);
  byId("quorum").hidden = true;
}

function showEvents() {
  const showsAll = byId("more").getAttribute("aria-expanded") === "true";
  const shown = events.toReversed().slice(0, showsAll ? undefined : FEW_EVENTS);
  showList(byId("events"), shown, "event", (event) => `${event.time_s} ${event.sentence}`, (item, event) => {
    item.dataset.state = event.kind;
    write(item.querySelector("time"), clock(event.time_s));
    write(item.querySelector(".kind"), capital(event.kind));
    write(item.querySelector(".sentence"), event.sentence.replace(/^\w+: (.)/, (_, first) => first.toUpperCase()));
  });
  byId("more").hidden = events.length <= FEW_EVENTS;
  write(byId("more"), showsAll ? "Show fewer" : `Show all ${events.length}`);
}

// A follower's dashboard sends the user to the leader's, with the requested change in the URL.
function continueChange() {
  const wanted = new URLSearchParams(location.hash.slice(1));
  if (!wanted.has("change") || !isOperator) return;
  history.replaceState(null, "", location.pathname);
  const isMember = health.servers.some((server) => server.server_id === wanted.get("server"));
  if (isMember || wanted.get("change") === "add") openChange(wanted.get("change"), wanted.get("server"), health);
}

/** Poll `path` until `show` returns false. */
async function repeat(path, pauseMs, show, failed) {
  while ((await ask(path).then(show, failed).catch(reportError)) !== false) {
    // Keep polling in a hidden tab, though less often, because its title shows the verdict.
    await pause(document.hidden ? 5 * pauseMs : pauseMs);
  }
}

byId("add").addEventListener("click", () => openChange("add", "", health));
byId("servers").addEventListener("click", ({ target }) => {
  if (target.dataset.change) openChange(target.dataset.change, target.closest("li").dataset.key, health);
});
byId("more").addEventListener("click", ({ target }) => {
  target.setAttribute("aria-expanded", target.getAttribute("aria-expanded") !== "true");
  showEvents();
});

repeat("/v1/health", HEALTH_MS, (answer) => {
  [health, answeredAt] = [answer, Date.now()];
  showHealth();
  continueChange();
}, showLost);

repeat("/v1/history", HISTORY_MS, (answer) => {
  events = answer.events;
  showCharts(answer);
  showEvents();
}, () => {}); // The health poll reports a lost connection.

if (isTyped) repeat("/v1/jobs", HISTORY_MS, showJobs, markJobsStale);
