// The queues, locks, last runs and schedules of a machine that has such parts, and a dialog with a queue's failed jobs.
// Names come from users, so they are shown verbatim: backticks don't mark code here.

import { ask, byId, clock, count, duration, make, number } from "./common.js";

const PAGE = 50;

const name = (text) => text || "(default)";

function period(seconds) {
  const [unit, length] = [["d", 86400], ["h", 3600], ["min", 60]].find(([, each]) => seconds % each === 0) ?? ["s", 1];
  return `${seconds / length} ${unit}`;
}

// `kind` is the kind of part that a table needs. Without `empty`, it is hidden while it has no rows.
// A column title that starts with # marks a numeric column. A cell is a string or `{text, isBad?, open?}`.
const TABLES = {
  queues: {
    title: "Queues", kind: "jobs", empty: "All queues are empty.",
    columns: ["Queue", "Waiting", "#Running", "#Failed", "First job"],
    cells: (queue) => [
      name(queue.name),
      waiting(queue),
      number(queue.running),
      { text: number(queue.failed), isBad: queue.failed > 0, open: queue.failed > 0 && (() => openFailed(queue)) },
      queue.due_s === null ? "–" : `due ${queue.due_s > 0 ? "in" : "for"} ${duration(Math.abs(queue.due_s))}`,
    ],
  },
  locks: {
    title: "Locks", kind: "locks", empty: "No lock is held.",
    columns: ["Lock", "Held by", "Since", "#Token", "Waiting"],
    cells: ({ holders: [first], ...lock }) => [
      lock.name,
      (first.owner || "–") + (lock.held > 1 ? ` and ${number(lock.held - 1)} more` : ""),
      clock(first.since_s),
      String(first.token),
      number(lock.waiting),
    ],
  },
  runs: {
    title: "Once per period", kind: "locks",
    columns: ["Name", "Result", "Last run", "Took", "On", "Period", "Last success"],
    cells: (run) => [
      run.name,
      result(run),
      clock(run.started_s),
      run.ended_s === null ? "–" : duration(run.ended_s - run.started_s),
      run.owner || "–",
      period(run.period_s),
      clock(run.succeeded_s),
    ],
  },
  schedules: {
    title: "Schedules", kind: "schedule", empty: "Nothing is scheduled.",
    columns: ["Schedule", "When", "Queue", "Next slot"],
    cells: (schedule) => [
      schedule.name,
      schedule.cron ? `${schedule.cron} in ${schedule.zone}` : `every ${period(schedule.every_s)}`,
      name(schedule.queue),
      nextSlot(schedule),
    ],
  },
};

function waiting({ waiting, ready, is_ready_capped }) {
  const due = is_ready_capped ? `${number(ready)}+` : ready === waiting ? "all" : ready ? number(ready) : "none";
  return waiting ? `${number(waiting)} (${due} due)` : "0";
}

function result({ status, is_running }) {
  if (status === null) return is_running ? "running" : "no end recorded";
  return { text: status ? `failed: status ${status}` : "ok", isBad: status !== 0 };
}

function nextSlot({ next_s, problem, dropped, skipped }) {
  const notes = [
    dropped && `${count(dropped, "slot")} found the queue full`,
    skipped && `${count(skipped, "slot")} found the last job unfinished`,
  ];
  return { text: [problem || clock(next_s), ...notes.filter(Boolean)].join("; "), isBad: problem || dropped };
}

function makeSection(id, { title, columns }) {
  const titles = ["Part", ...columns].map((text) =>
    make("th", { textContent: text.replace("#", ""), className: text.startsWith("#") ? "number" : "" }),
  );
  const heading = make("h2", { id: `${id}-title` }, title);
  const table = make("table", {}, make("thead", {}, make("tr", {}, ...titles)), make("tbody"));
  const section = make("section", { id, className: "part", hidden: true },
    make("div", { className: "title" }, heading, make("span", { className: "quiet" })),
    make("div", { className: "panel wide" }, table),
  );
  section.setAttribute("aria-labelledby", heading.id);
  return section;
}

byId("parts").append(...Object.entries(TABLES).map(([id, table]) => makeSection(id, table)));

// The table that a link from "Application" points to. We scroll there ourselves, since it is hidden at first.
let wanted = location.hash.slice(1);

/** Show an answer of /v1/jobs. Return whether the machine has any such part. */
export function showJobs(answer) {
  const kinds = Object.values(answer.parts);
  for (const [id, { kind, empty, cells }] of Object.entries(TABLES)) {
    const section = byId(id), rows = answer[id];
    section.hidden = !kinds.includes(kind) || !(rows.length || empty);
    section.classList.remove("stale");
    section.querySelector(".wide").hidden = !rows.length;
    const cut = answer.cut.includes(id) ? `the first ${rows.length}; raftctl jobs --count shows more` : "";
    section.querySelector(".title .quiet").textContent = rows.length ? cut : empty;
    fill(section.querySelector("table"), rows.map((row) => [row.part || "–", ...cells(row)]));
  }
  if (Object.hasOwn(TABLES, wanted)) byId(wanted).scrollIntoView();
  wanted = "";
  return kinds.length > 0;
}

/** Mark the tables as stale. Without a majority, no server can report the current state. */
export function markJobsStale() {
  for (const id of Object.keys(TABLES)) byId(id).classList.add("stale");
}

// Unchanged cells stay as they are, so that a user can select them, and a button keeps the focus.
function fill(table, rows) {
  const body = table.tBodies[0], titles = table.tHead.rows[0].cells;
  while (body.rows.length > rows.length) body.deleteRow(-1);
  rows.forEach((cells, at) => {
    const row = body.rows[at] ?? body.insertRow();
    cells.forEach((value, column) => {
      const cell = row.cells[column] ?? row.appendChild(make("td", { className: titles[column].className }));
      const text = value.text ?? value;
      cell.dataset.title = titles[column].textContent;
      cell.dataset.state = value.isBad ? "warning" : "";
      if (Boolean(value.open) !== Boolean(cell.firstElementChild)) {
        cell.replaceChildren(value.open ? make("button", { type: "button", title: "Show the failed jobs" }) : "");
      }
      const target = cell.firstElementChild ?? cell;
      if (target.textContent !== text) target.textContent = text;
      target.onclick = value.open || null;
    });
  });
}

// -- the dialog with the failed jobs of one queue

const title = make("h2", { id: "failed-title" });
const note = make("p", { className: "quiet", ariaLive: "polite" });
const list = make("ol");
const more = make("button", { type: "button", onclick: () => load(shown) }, "Show more");
const all = make("button", { type: "button", onclick: () => retryAll(shown) });
const close = make("button", { type: "button", onclick: () => dialog.close() }, "Close");
const dialog = make("dialog", { id: "failed" }, title, note, list, make("div", { className: "buttons" }, more, all, close));
dialog.setAttribute("aria-labelledby", title.id);
document.body.append(dialog);

// The queue of the open dialog. An answer that arrives for an earlier one is dropped.
let shown = null;
// The token for monitoring gets no payloads and errors, and may retry nothing.
let isOperator = true;

function openFailed(queue) {
  shown = { part: queue.part, queue: queue.name, after: 0, isSure: false };
  title.textContent = `Failed jobs: ${[queue.part, name(queue.name)].filter(Boolean).join(" › ")}`;
  list.replaceChildren();
  more.hidden = all.hidden = true;
  all.textContent = "Retry all";
  say("Loading");
  if (!dialog.open) dialog.showModal();
  close.focus();
  load(shown);
}

function say(text, isBad = false) {
  note.textContent = text;
  note.dataset.state = isBad ? "warning" : "";
}

async function load(place) {
  const { part, queue, after } = place;
  more.disabled = true;
  try {
    const answer = await ask(`/v1/jobs/failed?${new URLSearchParams({ part, queue, after, count: PAGE, payloads: isOperator })}`);
    if (place !== shown) return;
    list.append(...answer.jobs.map((job) => makeJob(place, job)));
    place.after = answer.jobs.at(-1)?.id ?? after;
    more.hidden = !answer.is_cut;
    all.hidden = !isOperator || list.children.length < 2;
    if (!list.children.length) say("No job of this queue has failed.");
    else say(isOperator ? "" : "Errors, payloads and retries need an operator's token or certificate.");
  } catch (error) {
    if (isOperator && error.problem?.code === "forbidden") {
      isOperator = false;
      await load(place);
    } else if (place === shown) say(error.message, true);
  } finally {
    more.disabled = false;
  }
}

function makeJob(place, job) {
  const facts = make("span", { className: "quiet" }, `${clock(job.time_s)}, after ${count(job.attempts, "attempt")}`);
  const top = make("div", { className: "top" }, make("strong", {}, `Job ${job.id}`), facts);
  if (!isOperator) return make("li", {}, top);
  const button = make("button", { type: "button", onclick: () => retry(place, job, button) }, "Retry");
  top.append(button);
  return make("li", {}, top, make("pre", { className: "error" }, job.error), make("pre", {}, job.payload));
}

async function retry(place, job, button) {
  button.disabled = true;
  try {
    const answer = await ask("/v1/jobs/retry", { part: place.part, ids: [job.id] });
    button.textContent = answer.count ? "Queued again" : "Not queued";
    const why = `Job ${job.id} was retried or dropped meanwhile, or another job has its key now.`;
    if (place === shown) say(answer.count ? "" : why, !answer.count);
  } catch (error) {
    button.disabled = false;
    if (place === shown) say(error.message, true);
  }
}

// This also retries the failed jobs that aren't shown, so ask for confirmation first.
async function retryAll(place) {
  if (!place.isSure) {
    place.isSure = true;
    all.textContent = "Yes, run all of them again";
    return;
  }
  all.hidden = true;
  try {
    const answer = await ask("/v1/jobs/retry", { part: place.part, queue: place.queue, all: true });
    if (place !== shown) return;
    list.replaceChildren();
    place.after = 0;
    await load(place);
    const left = list.children.length ? " These stay, since other jobs have their keys, or they have failed again." : "";
    if (place === shown) say(`Queued again: ${count(answer.count, "job")}.${left}`);
  } catch (error) {
    if (place !== shown) return;
    all.hidden = false;
    say(error.message, true);
  }
}
