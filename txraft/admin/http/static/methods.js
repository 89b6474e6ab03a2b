// The list of a machine's methods, with their counts. An operator can open a row, and gets its form.

import { byId, count, fromTemplate, make, number, showList, write } from "./common.js";
import { formOf } from "./forms.js";

/** The method description that each row was built from. A row and its input are kept until that changes. */
const madeFrom = new WeakMap();

const partOf = (name) => name.slice(0, Math.max(name.lastIndexOf("."), 0));

/** Show the rows of /v1/counts. `about` is the answer of /v1/methods, or null. */
export function showMethods(counts, about) {
  const described = new Map(about?.methods.map((method) => [method.name, method]));
  const order = [...described.keys()];
  // The commands that only the leader appends have no description, and come last.
  const place = ({ name }) => (described.has(name) ? order.indexOf(name) : order.length);
  const groups = [...Map.groupBy(counts.toSorted((a, b) => place(a) - place(b)), ({ name }) => partOf(name))];
  showList(byId("groups"), groups, "group", ([path]) => path, (group, [path, rows]) => {
    const title = group.querySelector("h2"), sum = (key) => rows.reduce((total, row) => total + row[key], 0);
    if (!title.textContent) group.open = !path || groups[0][0] !== "";
    write(title, path || "Own methods");
    // The calls that txraft's own clients make, such as a job worker's, count only towards the totals of their part.
    const listed = rows.filter(({ name }) => !name.includes("_txraft_"));
    const facts = [count(listed.length, "method"), count(sum("calls"), "call"), count(sum("errors"), "error")];
    write(group.querySelector("summary .quiet"), [path && about?.parts[path], ...facts].filter(Boolean).join(" · "));
    showList(group.querySelector("ul"), listed, "row", ({ name }) => name, (item, row) => {
      const method = described.get(row.name), source = JSON.stringify([Boolean(about), method]);
      if (madeFrom.get(item) !== source) item.replaceChildren(rowOf(row, method, about));
      madeFrom.set(item, source);
      showCounts(item, row);
    });
  });
}

function rowOf({ name, kind }, method, about) {
  const row = fromTemplate("method"), line = row.querySelector(".line");
  Object.assign(row.querySelector(".kind"), { textContent: kind }).dataset.kind = kind;
  row.querySelector("strong").textContent = name;
  if (!method) {
    write(row.querySelector(".gist"), about ? "Only the leader appends this command." : "");
    return make("div", { className: "line" }, ...line.childNodes);
  }
  row.querySelector("strong + span").textContent = `(${method.parameters.map((each) => each.name).join(", ")})`;
  write(row.querySelector(".gist"), method.doc.split(/\n\n|(?:^|\n):/)[0].replaceAll("\n", " "));
  line.addEventListener("click", () => row.append(formOf(method, about.$defs)), { once: true });
  return row;
}

function showCounts(item, { calls, errors, seconds }) {
  for (const [unit, value] of [["call", calls], ["error", errors]]) {
    write(item.querySelector(`.${unit}s`), number(value));
    write(item.querySelector(`.${unit}s + .unit`), value === 1 ? unit : `${unit}s`);
  }
  write(item.querySelector(".time"), calls ? shortTime(seconds / calls) : "–");
  item.querySelector(".errors").classList.toggle("some", errors > 0);
}

function shortTime(seconds) {
  const [unit, length] = [["s", 1], ["ms", 1e-3]].find(([, each]) => seconds >= each) ?? ["µs", 1e-6];
  const value = seconds / length;
  return `${value < 10 ? value.toFixed(1) : number(value)} ${unit}`;
}
