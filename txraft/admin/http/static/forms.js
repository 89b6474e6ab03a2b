// The form of one method. It sends the typed arguments as strings, and receives the result as a JSON string.
// That way, only the server converts values, and JavaScript never rounds a large integer.

import { ask, element, fromTemplate, make, pause, write } from "./common.js";
import { showJson } from "./json.js";
import { act } from "./presses.js";

const PARAMETER = /^:param (\w+): *(.*(?:\n +.*)*)\n?/gm;
const EXAMPLES = { date: "`2030-01-31`", time: "`17:30`", datetime: "`2030-01-31T17:30Z`", timedelta: "`90` or `5m`" };

/** The `Call` that is being watched. There is at most one, since a browser has only six connections to a server. */
let watching = null;
let fieldCount = 0;

const shownDocs = new WeakMap();

/** Show a docstring. Its lines are joined, except in lists and in indented blocks. */
export function showDoc(target, doc) {
  if (shownDocs.get(target) === doc) return;
  shownDocs.set(target, doc);
  const blocks = doc.split(/\n\n+|\n(?=:)/).filter((block) => block.trim());
  target.replaceChildren(...blocks.map((block) => {
    const text = block.replace(/^:raises (\S+): *(\S?)/, (_, name, next) => `Raises \`${name}\`${next && ": "}${next}`);
    const keepsLines = !block.startsWith(":") && /^(\s|[-*] |>>> )/m.test(block);
    return element("p", text, { className: keepsLines ? "lines" : "" });
  }));
}

/** Return the form of a method from /v1/methods. `definitions` has the schemas that its parameters refer to. */
export function formOf(method, definitions) {
  const form = fromTemplate("form"), part = (name) => form.querySelector(`.${name}`);
  const notes = new Map([...method.doc.matchAll(PARAMETER)].map(([, name, text]) => [name, text]));
  const fields = method.parameters.map((each) => new Field(each, definitions, notes.get(each.name)));
  const call = new Call(method, fields, part("outcome"), part("watch")), isCommand = method.kind === "command";
  form.ariaLabel = method.name;
  showDoc(part("doc"), method.doc.replace(PARAMETER, ""));
  part("fields").append(...fields.map((field) => field.element));
  part("primary").textContent = `Run ${method.kind}`;
  part("effect").append("Returns ", make("code", {}, method.result_type), ". ");
  part("effect").append(isCommand ? "It changes the real state, on all servers." : "It changes nothing.");
  part("primary").toggleAttribute("data-repeatable", !isCommand);
  part("watch").hidden = isCommand;
  part("watch").addEventListener("click", () => (watching === call ? call.stopWatching() : call.watch()));
  form.addEventListener("input", () => {
    if (watching !== call) return;
    call.stopWatching();
    call.show("", "No longer watched, because an argument has changed.");
  });
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    if (isCommand) act(part("primary"), () => call.run());
    else call.run();
  });
  return form;
}

// -- one argument

/** Return the alternatives of a schema; a value must match one of them. */
const choicesOf = (schema, definitions) =>
  (schema.anyOf ?? schema.oneOf)?.flatMap((each) => choicesOf(each, definitions)) ??
  (schema.$ref ? choicesOf(definitions[schema.$ref.split("/").pop()], definitions) : [schema]);

const isExact = (value) => !Number.isInteger(value) || Number.isSafeInteger(value);

class Field {
  constructor(parameter, definitions, note) {
    const { name, type, schema, default_json: preset } = parameter, choices = choicesOf(schema, definitions);
    const row = (this.element = fromTemplate("field")), id = `field-${++fieldCount}`;
    this.name = name;
    [this.wrong, this.asJson] = [row.querySelector(".wrong"), row.querySelector("input")];
    this.control = Object.assign(controlOf(parameter, choices, definitions), { id, required: preset === null });
    this.takesText = this.control.matches("input") && choices.some((each) => each.type === "string" && !each.pattern);
    this.wrong.id = `${id}-wrong`;
    row.dataset.name = name;
    row.querySelector(".control").prepend(this.control);
    row.querySelector(".name").htmlFor = id;
    row.querySelector("strong").textContent = name;
    row.querySelector(".type").textContent = type;
    this.asJson.ariaLabel = `${name} is written as JSON`;
    this.asJson.parentElement.hidden = !this.takesText;
    this.asJson.parentElement.title = 'Write the value as JSON, such as null, "" or "two\\nlines"';
    const hint = Object.assign(row.querySelector(".hint"), { id: `${id}-hint` });
    write(hint, [note ?? "", ...hintsOf(parameter, choices, definitions)].join(" ").trim());
    this.control.setAttribute("aria-describedby", `${this.wrong.id} ${hint.id}`);
    this.control.addEventListener("input", () => this.refuse(""));
  }

  /** Return the field of the request that takes this argument, or null if the argument is left out. */
  get place() {
    if (this.control.value === "") return null;
    return this.asJson.checked || this.control.matches("select") ? "json_texts" : "texts";
  }

  refuse(message) {
    this.wrong.textContent = message;
    this.control.ariaInvalid = message ? "true" : null;
  }
}

function controlOf({ schema, default_json: preset }, choices, definitions) {
  const listed = choices.map((each) => each.enum ?? { boolean: [true, false], null: [null] }[each.type]);
  const placeholder = preset === null ? "" : `default: ${preset}`;
  if (listed.every((values) => values?.every(isExact))) {
    const options = listed.flat().map((value) => new Option(String(value), JSON.stringify(value)));
    return make("select", {}, new Option(placeholder || "choose", ""), ...options);
  }
  const plain = { placeholder, autocomplete: "off", autocapitalize: "off", spellcheck: false };
  if (choices.some((each) => each.format === "password")) return make("input", { ...plain, type: "password" });
  if (!choices.some((each) => each.type === "object" || each.type === "array")) return make("input", plain);
  const example = JSON.stringify(exampleOf(schema, definitions), null, 2), flat = example.replace(/\n\s*/g, " ");
  const value = preset !== null ? "" : flat.length < 50 ? flat.replace(/(?<=[[{]) | (?=[\]}])/g, "") : example;
  return make("textarea", { ...plain, value, rows: Math.min(Math.max(value.split("\n").length, 2), 12) });
}

/** Return a value of the right shape for the user to fill in. It has only the required fields. */
function exampleOf(schema, definitions, outer = []) {
  const choices = choicesOf(schema, definitions), one = choices.find((each) => each.type !== "null") ?? choices[0];
  const inner = (each) => exampleOf(each, definitions, [...outer, one]);
  // A class may contain itself.
  if (outer.includes(one) || outer.length > 6) return null;
  if ("const" in one) return one.const;
  if (one.enum) return one.enum.find(isExact) ?? null;
  if (one.type === "array") {
    const item = one.items?.$ref && inner(one.items);
    return one.prefixItems?.slice(0, one.minItems).map(inner) ?? (item ? [item] : []);
  }
  if (one.properties) {
    // A union needs the tag of its member even if that has a default.
    const isNeeded = ([name]) => [one, schema].some((each) => each.required?.includes(name));
    return Object.fromEntries(Object.entries(one.properties).filter(isNeeded).map(([name, each]) => [name, inner(each)]));
  }
  return { object: {}, string: "", integer: 0, number: 0, boolean: false }[one.type] ?? null;
}

function* hintsOf({ type, schema }, choices, definitions) {
  if (schema.anyOf && schema.description) yield schema.description;
  for (const each of choices) {
    if (each.description) yield each.description.split("\n\n")[0];
    if (each.contentEncoding) yield "In Base64.";
  }
  for (const name of type.split(" | ")) if (Object.hasOwn(EXAMPLES, name)) yield `Such as ${EXAMPLES[name]}.`;
  if (choices.some((each) => each.type === "object" || each.type === "array")) yield "As JSON.";
  for (const name of recordsIn(schema, definitions)) {
    const { properties, required = [] } = definitions[name];
    const names = Object.keys(properties ?? {}).map((key) => `\`${key}\`${required.includes(key) ? "" : " (optional)"}`);
    if (names.length) yield `${name.replace(/-Input$/, "")} has ${names.join(", ")}.`;
  }
}

function recordsIn(schema, definitions, found = new Set()) {
  for (const [, name] of JSON.stringify(schema).matchAll(/"\$ref":"#\/\$defs\/([\w-]+)"/g)) {
    if (!found.has(name) && definitions[name]) recordsIn(definitions[name], definitions, found.add(name));
  }
  return found;
}

// -- calls and their outcomes

class Call {
  constructor(method, fields, outcome, watchButton) {
    Object.assign(this, { method, fields, outcome, watchButton, control: null, lastResult: "" });
  }

  /** Abandon the form's previous request, reset its errors and result, and return a request with its current values. */
  begin() {
    const request = { method: this.method.name, texts: Object.create(null), json_texts: Object.create(null) };
    for (const field of this.fields) {
      field.refuse("");
      if (field.place) request[field.place][field.name] = field.control.value;
    }
    if (watching === this) this.stopWatching();
    this.control?.abort();
    this.control = new AbortController();
    this.show("", "Waiting for the answer");
    return request;
  }

  async run() {
    const request = this.begin(), began = performance.now(), { signal } = this.control;
    try {
      // With an id, a command runs once even if the browser sends the request again after a broken connection.
      const answer = await ask("/v1/call", { ...request, id: crypto.getRandomValues(new Uint32Array(4)).join("-") }, signal);
      this.showResult(`Result at ${now()}, after ${Math.ceil(performance.now() - began)} ms`, answer.result_json);
    } catch (error) {
      if (!signal.aborted) this.showError(error);
    }
  }

  async watch() {
    watching?.stopWatching();
    const request = this.begin(), { signal } = this.control;
    [watching, this.watchButton.textContent, this.lastResult] = [this, "Stop watching", ""];
    try {
      // A new version of the class replaces the form.
      for (let seen = ""; this.outcome.isConnected; ) {
        const answer = await ask("/v1/watch", { ...request, seen }, signal);
        if (answer.result_json !== null) {
          this.lastResult = `Result at ${now()}`;
          this.showResult(`Watching. ${this.lastResult}`, answer.result_json);
        }
        seen = answer.digest;
        await pause(Math.max(answer.pause_ms, 200));
      }
    } catch (error) {
      if (signal.aborted) return;
      this.stopWatching();
      this.showError(error);
    }
  }

  stopWatching() {
    [watching, this.watchButton.textContent] = [null, "Watch"];
    this.control.abort();
    this.outcome.querySelector(".verdict").textContent = `No longer watched. ${this.lastResult}`;
  }

  show(state, title, ...details) {
    this.outcome.dataset.state = state;
    this.outcome.replaceChildren(make("p", { className: "verdict" }, title), ...details);
  }

  showResult(title, json) {
    this.show("", title, showJson(json, "`raftctl call` prints all of it."));
  }

  showError(error) {
    const { problem } = error, isCommand = this.method.kind === "command";
    const text = (content, className = "") => make("p", { className }, content);
    const field = problem?.code === "bad_argument" && this.fields.find((each) => each.name === problem.argument);
    if (field) {
      const advice = field.takesText ? ' For an empty text, choose JSON and write "".' : "";
      field.refuse(field.place ? problem.message : `This argument is required.${advice}`);
      field.control.focus();
      this.show("", `Not run: ${field.name} is ${field.place ? "wrong" : "missing"}.`);
    } else if (problem?.code === "raised") {
      const notes = [...problem.notes, ...(isCommand ? [problem.advice] : [])].map((note) => text(note, "quiet"));
      this.show("down", `Raised ${problem.exception} at ${now()}`, text(problem.text, "lines"), ...notes);
    } else if (!problem && isCommand) {
      const advice =
        "The server hasn't answered. The command may have run, or may still run. " +
        "Repeat it only if it is safe to run twice, for example because it has an id.";
      this.show("warning", "Outcome unknown", text(advice));
    } else if (!problem) {
      this.show("warning", "No answer", text(error.message));
    } else {
      const title = problem.code === "outcome_unknown" ? "Outcome unknown" : "No result";
      this.show("warning", title, text(problem.message, "lines"), text(problem.advice, "quiet"));
    }
  }
}

const now = () => new Date().toLocaleTimeString("en-GB");
