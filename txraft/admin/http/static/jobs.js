// The queues, locks, last runs and schedules of a machine that has such parts, and a dialog with a queue's failed jobs.
// Names come from users, so they are shown verbatim: backticks don't mark code here.

import { ask, byId, clock, count, duration, isOperator, make, number, pause } from "./common.js";
import { act } from "./presses.js";

const PAGE = 50;
const FOLLOW_MS = 1000;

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
  const heading = make("h2", { id: `${id}-title`, tabIndex: -1 }, title);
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
const more = make("button", { type: "button", onclick: () => act(more, () => load(shown)) }, "Show more");
const all = make("button", { type: "button", onclick: () => act(all, () => retryAll(shown)) });
const close = make("button", { type: "button", onclick: () => dialog.close() }, "Close");
const dialog = make("dialog", { id: "failed" }, title, note, list, make("div", { className: "buttons" }, more, all, close));
dialog.setAttribute("aria-labelledby", title.id);
document.body.append(dialog);
// The browser returns the focus to the number of failed jobs, but a retry may make that button disappear.
dialog.addEventListener("close", () => shown.following && byId("queues-title").focus());

// The queue of the open dialog. An answer that arrives for an earlier one is dropped.
let shown = null;

function openFailed(queue) {
  // `rows` has a `Row` for each job by id, in ascending order. `following` identifies the latest call of `follow`.
  shown = { part: queue.part, queue: queue.name, after: 0, isAsking: false, rows: new Map(), following: null };
  title.textContent = `Failed jobs: ${[queue.part, name(queue.name)].filter(Boolean).join(" › ")}`;
  list.replaceChildren();
  more.hidden = all.hidden = true;
  all.textContent = "Retry all";
  say("Loading");
  if (!dialog.open) dialog.showModal();
  close.focus();
  act(more, () => load(shown));
}

function say(text, isBad = false) {
  note.textContent = text;
  note.dataset.state = isBad ? "warning" : "";
}

/** Hide a button. If it has the keyboard focus, `heir` gets the focus. */
function withdraw(button, heir) {
  if (document.activeElement === button) heir.focus();
  button.hidden = true;
}

const listJobs = ({ part, queue }, state, after) =>
  ask(`/v1/jobs/${state}?${new URLSearchParams({ part, queue, after, count: PAGE, payloads: isOperator })}`);

async function load(place) {
  try {
    const answer = await listJobs(place, "failed", place.after);
    if (place !== shown) return;
    for (const job of answer.jobs) {
      const row = new Row(place, job);
      place.rows.set(job.id, row);
      list.append(row.element);
      place.after = job.id;
    }
    if (answer.is_cut) more.hidden = false;
    else withdraw(more, close);
    all.hidden = !isOperator || place.rows.size < 2;
    if (!place.rows.size) say("No job of this queue has failed.");
    else say(isOperator ? "" : "Errors, payloads and retries need an operator's token or certificate.");
  } catch (error) {
    if (place === shown) say(error.message, true);
  }
}

/** A job in the dialog. `isRetried` is true from a retry until the job has ended. */
class Row {
  constructor(place, job) {
    this.facts = make("span", { className: "quiet", ariaLive: "polite" });
    this.error = make("pre", { className: "error" });
    this.button = make("button", { type: "button" }, "Retry");
    this.button.onclick = () => act(this.button, () => retry(place, { ids: [job.id] }, [this]));
    const top = make("div", { className: "top" }, make("strong", {}, `Job ${job.id}`), this.facts);
    this.element = make("li", { tabIndex: -1 }, top);
    if (isOperator) {
      top.append(this.button);
      this.element.append(this.error, make("pre", {}, job.payload));
    }
    this.showFailure(job, "Failed at");
  }

  showFailure(job, prefix) {
    [this.job, this.isRetried] = [job, false];
    this.facts.textContent = `${prefix} ${clock(job.time_s)}, after ${count(job.attempts, "attempt")}`;
    this.error.textContent = job.error;
    this.error.hidden = this.button.hidden = false;
  }

  /** Show the job's state after a retry. Both arguments are undefined if the job no longer exists. */
  update(state, job) {
    if (state === "failed") {
      const isSame = job.time_s === this.job.time_s;
      return this.showFailure(job, isSame ? "Not queued, because another job has its key. Failed at" : "Failed again at");
    }
    const waits = job?.attempt ? `Waiting for attempt ${job.attempt + 1} of ${job.attempts}` : "Queued again";
    const text = { waiting: waits, running: "Running" }[state] ?? "Finished, or deleted";
    if (this.facts.textContent !== text) this.facts.textContent = text;
    [this.isRetried, this.error.hidden] = [Boolean(state), true];
    withdraw(this.button, this.element);
  }
}

/** Retry the jobs that the request fields `which` select, and follow their `rows`. */
async function retry(place, which, rows) {
  try {
    const answer = await ask("/v1/jobs/retry", { part: place.part, ...which });
    if (place !== shown) return;
    say(which.all ? `Queued again: ${count(answer.count, "job")}.` : "");
    for (const row of rows) row.isRetried = true;
    follow(place);
  } catch (error) {
    if (place === shown) say(error.message, true);
  }
}

// This also retries the failed jobs that aren't shown, so ask for confirmation first.
async function retryAll(place) {
  place.isAsking = !place.isAsking;
  all.textContent = place.isAsking ? "Yes, run all of them again" : "Retry all";
  if (!place.isAsking) await retry(place, { queue: place.queue, all: true }, place.rows.values());
}

/** Update the rows of the retried jobs until they have ended, the dialog is closed, or a later retry takes over. */
async function follow(place) {
  const mine = (place.following = {}), isCurrent = () => place === shown && dialog.open && place.following === mine;
  const retried = () => [...place.rows.keys()].filter((id) => place.rows.get(id).isRetried);
  for (let hasFailed = false; isCurrent() && retried().length; await pause(FOLLOW_MS)) {
    try {
      const ids = retried(), found = await findJobs(place, ids);
      if (!isCurrent()) return;
      for (const id of ids) place.rows.get(id).update(...(found.get(id) ?? []));
      if (hasFailed) say("");
      hasFailed = false;
    } catch (error) {
      hasFailed = true;
      if (isCurrent()) say(`${error.message} What you see below is out of date.`, true);
    }
  }
}

/** Return `[state, job]` by id, for those of the ascending `ids` that still exist. */
async function findJobs(place, ids) {
  const found = new Map();
  // Look twice, because a job may move between two requests to a list that has been searched already.
  for (const state of ["waiting", "running", "failed", "waiting", "running", "failed"]) {
    for (let left = ids.filter((id) => !found.has(id)); left.length; ) {
      const { jobs, is_cut } = await listJobs(place, state, left[0] - 1);
      for (const job of jobs) found.set(job.id, [state, job]);
      left = is_cut ? left.filter((id) => id > jobs.at(-1).id) : [];
    }
  }
  return found;
}
