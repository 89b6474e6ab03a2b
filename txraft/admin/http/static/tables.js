// The browser for the tables of a machine's Database. It only sends statements that read.

import { Browser, PAGE, addressOf, tableOf } from "./browser.js";
import { ask, byId, count, make, number } from "./common.js";
import { cellsOf } from "./json.js";

/** How much of a long value a cell shows: characters of a text, and bytes of a blob. */
const MOST = { text: 120, blob: 12 };

const browser = new Browser(byId("tables-view"), "tables", load);
const schema = byId("schema");

/** The last answer of /v1/sql/tables. Counting rows is slow, so it is reused for later pages of a table. */
let known = null;

export const showTables = (query) => browser.show(query, "Tables");

/** Return the path of the machine's Database, or null. */
export const databasePath = () => known?.part ?? null;

export async function hasDatabase(signal) {
  known = await ask("/v1/sql/tables", {}, signal);
  return known.part !== null;
}

const quoted = (name) => `"${name.replaceAll('"', '""')}"`;

async function load({ path, offset, options }, signal, isRefresh) {
  if (isRefresh || !offset || !known) known = await ask("/v1/sql/tables", {}, signal);
  const table = known.tables.find(({ name }) => name === path[0]);
  schema.hidden = !table;
  if (!path.length) return listOf(known.tables, offset);
  if (!table) throw Object.assign(new Error(), { problem: { message: `There is no table ${quoted(path[0])}.` } });
  schema.querySelector("pre").textContent = table.sql;
  const order = { sort: table.columns.find((name) => name === options.sort), down: options.down };
  const request = { sql: selectOf(table, order), parameters: [PAGE + 1, offset] };
  const all = cellsOf((await ask("/v1/sql", request, signal).catch(explain)).rows_json);
  const rows = all.slice(0, PAGE).map((row) => table.columns.map((_, at) => cellOf(row, at)));
  const content = tableOf(table.columns.map((name) => titleOf(table, name, order)), rows, "rows");
  const sorted = content.tHead.rows[0].cells[table.columns.indexOf(order.sort)];
  if (sorted) sorted.ariaSort = order.down ? "descending" : "ascending";
  // Trust the fetched rows over the row count, which may be stale or missing.
  const seen = offset + all.length, hasMore = all.length > PAGE;
  const total = hasMore ? Math.max(table.rows, seen) : rows.length ? seen : table.rows ?? offset;
  return { content, shown: rows.length, total, isOpenEnded: hasMore && table.rows === null };
}

/** Rethrow `error`, replacing the advice for a slow query, which is about a statement that the user never saw. */
function explain(error) {
  if (error.problem?.is_slow) {
    error.problem.message = "This page takes longer than a query may. Go back, and try again. In a large table, sort only "
      + "by a column with an index. To see the last rows, sort downwards by the primary key.";
  }
  throw error;
}

function listOf(tables, offset) {
  const rows = tables.slice(offset, offset + PAGE).map(({ name, type, rows, columns }) => [
    make("a", { href: addressOf("tables", [name]) }, name || '""'),
    rows === null ? type : `${type} · ${count(rows, "row")}`,
    make("code", {}, columns.join(", ")),
  ]);
  return { content: tableOf(["Name", "Type", "Columns"], rows, "items"), shown: rows.length, total: tables.length };
}

/** Return the statement for a page. It has three results for each column: the value's beginning, its type, its length. */
function selectOf({ name, columns }, { sort, down }) {
  // With the table's name, an unknown column is an error. Without it, SQLite would treat it as a string.
  const results = columns.map((column) => `t.${quoted(column)}`).map((value) => {
    const cuts = Object.entries(MOST).map(([type, most]) => `WHEN '${type}' THEN substr(${value}, 1, ${most})`);
    return `CASE typeof(${value}) ${cuts.join(" ")} ELSE ${value} END, typeof(${value}), length(${value})`;
  });
  const order = sort === undefined ? "" : ` ORDER BY t.${quoted(sort)}${down ? " DESC" : ""}`;
  return `SELECT ${results.join(", ")} FROM ${quoted(name)} AS t${order} LIMIT ? OFFSET ?`;
}

function titleOf(table, name, { sort, down }) {
  const options = { sort: name, ...(name === sort && !down ? { down: 1 } : {}) };
  return make("a", { href: addressOf("tables", [table.name], 0, options), title: `Sort by ${name}` }, name);
}

function cellOf(row, column) {
  const [json, type, length] = [row[3 * column], JSON.parse(row[3 * column + 1]), Number(row[3 * column + 2])];
  const remark = (text) => make("span", { className: "remark" }, text);
  if (type === "null") return remark("NULL");
  // A number stays the text that the server wrote. An empty blob has no beginning.
  const text = json.startsWith('"') ? JSON.parse(json) : json === "null" ? "" : json;
  const isCut = length > MOST[type], rest = isCut ? "… " : " ";
  if (type === "blob") return make("span", {}, make("code", {}, text), remark(rest + count(length, "byte")));
  if (type !== "text") return text;
  return make("span", { className: "text" }, text, isCut ? remark(`${rest}${number(length)} characters`) : "");
}
