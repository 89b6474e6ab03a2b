// The queues, locks and schedules of a machine that has such parts.
// Names come from users, so they are written as they are: here, backticks mark no code.

import { byId, clock, count, duration, element, number } from "./common.js";

const name = (text) => text || "(default)";

function period(seconds) {
  const [unit, length] = [["d", 86400], ["h", 3600], ["min", 60]].find(([, each]) => seconds % each === 0) ?? ["s", 1];
  return `${seconds / length} ${unit}`;
}

// For each table: the kind of part that it needs, its text when empty, and the cells of a row after the part's.
const TABLES = {
  queues: ["jobs", "All queues are empty.", (queue) => [
    name(queue.name),
    number(queue.waiting),
    number(queue.ready) + (queue.is_ready_capped ? "+" : ""),
    number(queue.running),
    { text: number(queue.failed), isBad: queue.failed > 0 },
    queue.due_s === null ? "–" : `due ${queue.due_s > 0 ? "in" : "for"} ${duration(Math.abs(queue.due_s))}`,
  ]],
  locks: ["locks", "No lock is held.", (lock) => [
    lock.name,
    (lock.holders[0].owner || "–") + (lock.held > 1 ? ` and ${number(lock.held - 1)} more` : ""),
    String(lock.holders[0].token),
    number(lock.waiting),
  ]],
  schedules: ["schedule", "Nothing is scheduled.", (schedule) => [
    schedule.name,
    schedule.cron ? `${schedule.cron} in ${schedule.zone}` : `every ${period(schedule.every_s)}`,
    name(schedule.queue),
    nextSlot(schedule),
  ]],
};

function nextSlot({ next_s, problem, dropped }) {
  const next = problem || (next_s === null ? "–" : clock(next_s));
  return { text: next + (dropped ? `; ${count(dropped, "slot")} found the queue full` : ""), isBad: problem || dropped };
}

/** Show an answer of /v1/jobs. Return whether the machine has any such part. */
export function showJobs(answer) {
  const kinds = Object.values(answer.parts);
  for (const [id, [kind, whenEmpty, cellsOf]] of Object.entries(TABLES)) {
    const section = byId(id), rows = answer[id];
    section.hidden = !kinds.includes(kind);
    section.classList.remove("stale");
    section.querySelector(".wide").hidden = !rows.length;
    const cut = answer.cut.includes(id) ? `the first ${rows.length}; raftctl jobs --count shows more` : "";
    section.querySelector(".title .quiet").textContent = rows.length ? cut : whenEmpty;
    fill(section.querySelector("table"), rows.map((row) => [row.part || "–", ...cellsOf(row)]));
  }
  return kinds.length > 0;
}

/** Without a majority, no server can tell the present state. */
export function markJobsStale() {
  for (const id of Object.keys(TABLES)) byId(id).classList.add("stale");
}

// Unchanged cells stay as they are, so that a user can select them.
function fill(table, rows) {
  const body = table.tBodies[0], titles = table.tHead.rows[0].cells;
  while (body.rows.length > rows.length) body.deleteRow(-1);
  rows.forEach((cells, at) => {
    const row = body.rows[at] ?? body.insertRow();
    cells.forEach((value, column) => {
      const cell = row.cells[column] ?? row.appendChild(element("td", "", { className: titles[column].className }));
      const text = value.text ?? value;
      if (cell.textContent !== text) cell.textContent = text;
      cell.dataset.state = value.isBad ? "warning" : "";
    });
  });
}
