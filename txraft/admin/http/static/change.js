// The dialog that changes the cluster. It shows a dry run first, and changes nothing until the user agrees to that.

import { ask, byId, count, element, pageOf, sentence, write } from "./common.js";
import { act } from "./presses.js";

// Each gets `server`, the member whose button was pressed, and `address` and `learner` from the form.
const CHANGES = {
  add: {
    title: () => "Add a server",
    verb: "Add",
    plan: ({ address, learner }) => (learner ? { learners: [address] } : { add: [address] }),
    request: ({ address, learner }) => ["/v1/members/add", { servers: [address], learner }],
    command: () => "add NEW",
  },
  replace: {
    title: ({ server }) => `Replace ${server}`,
    verb: "Replace",
    plan: ({ server, address }) => ({ replace: { [server]: address } }),
    request: ({ server, address }) => ["/v1/members/replace", { servers: { [server]: address } }],
    command: ({ server }) => `replace ${server} NEW`,
  },
  remove: {
    title: ({ server }) => `Remove ${server}?`,
    verb: "Remove",
    plan: ({ server }) => ({ remove: [server] }),
    request: ({ server }) => ["/v1/members/remove", { servers: [server] }],
    command: ({ server }) => `remove ${server}`,
  },
  transfer: {
    title: ({ server }) => `Make ${server} the leader?`,
    verb: "Make leader",
    request: ({ server }) => ["/v1/transfer", { server }],
    command: ({ server }) => `transfer ${server}`,
  },
};

const [dialog, fields, address, learner, plan, go, cancel] = ["", "-fields", "-address", "-learner", "-plan", "-go", "-cancel"]
  .map((part) => byId(`change${part}`));

// The open dialog. An answer that arrives for an earlier one is dropped. `agreed` has the values of the dry run.
let current = null;

/** Open the dialog for the change `kind` of `server`. `health` is the last answer of /v1/health. */
export function openChange(kind, server, health) {
  if (!Object.hasOwn(CHANGES, kind)) return;
  current = { change: CHANGES[kind], server, health, agreed: null, isSent: false };
  dialog.querySelector("form").reset();
  write(byId("change-title"), current.change.title(current));
  const leads = health.leader_id === health.server_id;
  const needsAddress = leads && (kind === "add" || kind === "replace");
  fields.hidden = address.disabled = !needsAddress;
  byId("change-as").hidden = kind !== "add";
  show([], needsAddress ? "Dry run" : null);
  dialog.showModal();
  (needsAddress ? address : cancel).focus();
  if (!leads) showLeader(kind, health);
  else if (!needsAddress) act(go, dryRun);
}

/** Show `content`, and offer the button `next`; null for none. */
function show(content, next, dismiss = "Cancel") {
  plan.replaceChildren(...content);
  go.hidden = next === null;
  write(go, next ?? "");
  write(cancel, dismiss);
}

function notice(text, state) {
  const made = element("p", text);
  made.dataset.state = state;
  return made;
}

// Refer the user to the leader's dashboard, because a page may only send changes to its own server.
function showLeader(kind, health) {
  const leader = health.servers.find((server) => server.server_id === health.leader_id);
  if (!leader) return show([notice("Only a leader can change the cluster, and there is none.", "down")], null, "Close");
  const content = [element("p", `Only the leader, ${leader.server_id}, can change the cluster.`)];
  const page = pageOf(leader.admin_address);
  if (page) {
    const href = `${page}#${new URLSearchParams({ change: kind, server: current.server })}`;
    content.push(element("a", "Continue on the leader's dashboard", { href, rel: "noreferrer" }));
  }
  const command = `\`raftctl ${current.change.command(current)}\``;
  content.push(element("p", page ? `Or run ${command}.` : `Run ${command} there.`));
  show(content, null, "Close");
}

async function dryRun() {
  const mine = current;
  const values = { server: mine.server, address: address.value.trim(), learner: learner.checked };
  let content, isPossible;
  try {
    [content, isPossible] = mine.change.plan
      ? describePlan(await ask("/v1/members/plan", mine.change.plan(values)))
      : [describeTransfer(mine), true];
  } catch (error) {
    [content, isPossible] = [[notice(error.message, "down")], false];
  }
  if (mine !== current) return;
  mine.agreed = isPossible ? values : null;
  show(content, isPossible ? mine.change.verb : fields.hidden ? null : "Dry run");
  // The default answer is no.
  if (isPossible) cancel.focus();
}

const warning = (text) => `Warning: ${text}`;

function describePlan({ before, after, servers, notes, warnings = [], refusal, is_quorum_left }) {
  const facts = {
    Voters: (half) => half.voters.join("\n"),
    ...(before.learners.length + after.learners.length && { Learners: (half) => half.learners.join("\n") || "none" }),
    Quorum: (half) => `${half.quorum} of ${half.voters.length}`,
    Survives: (half) => count(half.failures_survived, "failure"),
  };
  const unreachable = servers.filter((server) => !server.is_reachable);
  const content = [
    ...comparison(Object.entries(facts).map(([name, of]) => [name, of(before), of(after)])),
    ...unreachable.map((server) => notice(`${server.server_id}: ${sentence(server.detail)}`, "down")),
    ...[...notes, ...warnings.map(warning)].map((note) => notice(note, "warning")),
    ...(refusal ? [notice(sentence(refusal), "down")] : []),
  ];
  return [content, !refusal && is_quorum_left && !unreachable.length];
}

function describeTransfer({ server, health }) {
  const lag = health.servers.find((each) => each.server_id === server)?.lag ?? null;
  const text = `${server} lacks ${count(lag, "entry", "entries")}. Writes wait until it has caught up and is elected.`;
  const risk = "Those in flight may get an unknown outcome.";
  return [...comparison([["Leader", health.leader_id, server]]), element("p", `${text} ${risk}`)];
}

function comparison(rows) {
  const table = element("table");
  table.insertRow().append(...["", "Now", "After the change"].map((title) => element("th", title)));
  for (const [name, before, after] of rows) {
    const changed = { className: before === after ? "" : "changed" };
    table.insertRow().append(element("th", name), element("td", before), element("td", after, changed));
  }
  return [element("p", "This is a dry run. Nothing has changed yet.", { className: "quiet" }), table];
}

async function carryOut() {
  const mine = current;
  mine.isSent = fields.hidden = true;
  show([element("p", "In progress. The change goes on if you close this.")], null, "Close");
  cancel.focus();
  let content;
  try {
    const { notes, warnings = [] } = await ask(...mine.change.request(mine.agreed));
    content = ["Done.", ...notes, ...warnings.map(warning)].map((text) => element("p", text));
  } catch (error) {
    const unknown = error.problem ? "" : " The change may still happen: look at the servers first.";
    content = [notice(error.message + unknown, "down")];
  }
  if (mine === current) show(content, null, "Close");
}

dialog.addEventListener("submit", (event) => {
  event.preventDefault();
  if (go.hidden) return;
  if (current.agreed) carryOut();
  else act(go, dryRun);
});
// The browser returns the focus to the button that opened the dialog, but a change makes that button disappear.
dialog.addEventListener("close", () => {
  if (!current.isSent) return;
  const card = [...byId("servers").children].find((each) => each.dataset.key === current.server);
  (current.change === CHANGES.transfer && card ? card : byId("servers-title")).focus();
});
fields.addEventListener("input", () => {
  current = { ...current, agreed: null };
  show([], "Dry run");
});
cancel.addEventListener("click", () => dialog.close());
