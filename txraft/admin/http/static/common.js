// Helpers for all parts of the dashboard: requests, formatting, and DOM updates.
// Text from a server reaches the page only through textContent, so it never becomes HTML.

export const byId = (id) => document.getElementById(id);

/** False with the monitoring token, which can't change anything or see user data. The server marks the page. */
export const isOperator = !("monitoring" in document.body.dataset);

/** False if the state machine is a plugin, which has no methods and no parts. The server marks the page. */
export const isTyped = !("plugin" in document.documentElement.dataset);

/**
 * Return the URL of a path on this server, including any prefix that a proxy has added.
 * It is built from the origin, which has no credentials, because fetch rejects a URL that contains them.
 */
export const urlOf = (path) => location.origin + location.pathname.replace(/\/[^/]*$/, "") + path;

/**
 * GET `path`, or POST `body`, and return the JSON.
 * A thrown Error has a `message` for the user. Its `problem` is the server's error, and is missing without an answer.
 */
export async function ask(path, body, signal) {
  const options = body
    ? { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body), signal }
    : { signal: AbortSignal.timeout(2000) };
  const response = await fetch(urlOf(path), options).catch(noAnswer);
  const answer = await response.json().catch(noAnswer);
  if (!response.ok) {
    const { message, advice } = answer.error;
    throw Object.assign(new Error(`${sentence(message)} ${advice}`.trim()), { problem: answer.error });
  }
  return answer;
}

/** Replace the browser's error for a failed request, such as "Failed to fetch". */
export function noAnswer(cause) {
  throw new Error("The server doesn't answer.", { cause });
}

export const pause = (ms) => new Promise((resume) => setTimeout(resume, ms));

/** Return the address of another server's dashboard, or null if `address` isn't host:port. */
export function pageOf(address) {
  return /^([\w.-]+|\[[\da-f:.]+\]):\d+$/i.test(address ?? "") ? `${location.protocol}//${address}/` : null;
}

/** Link to `page` on the other members, if this server is lost or isn't a member. `health` is its last answer, if any. */
export function showOthers(health, isLost, page = "") {
  const others = health?.servers.filter((each) => each.server_id !== health.server_id && pageOf(each.admin_address)) ?? [];
  byId("others").hidden = !others.length || !(isLost || health.verdict.failures_survived === null);
  showList(byId("other-links"), others, "other", (each) => each.server_id, (link, each) => {
    link.href = pageOf(each.admin_address) + page;
    write(link, each.server_id);
  });
}

export function element(tag, text = "", properties = {}) {
  const made = Object.assign(document.createElement(tag), properties);
  write(made, text);
  return made;
}

/** Return an element with these children. Unlike `element`, it shows strings verbatim, as user data requires. */
export function make(tag, properties, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

export const fromTemplate = (id) => byId(id).content.firstElementChild.cloneNode(true);

const written = new WeakMap();

/** Set an element's text; `backticks` mark code. Unchanged text stays as it is, so that a user can select it. */
export function write(target, text) {
  if (written.get(target) === text) return;
  written.set(target, text);
  const parts = text.split(/`([^`]+)`/);
  const nodes = parts.map((part, at) =>
    at % 2 ? Object.assign(document.createElement("code"), { textContent: part }) : part,
  );
  target.replaceChildren(...nodes);
}

/** Give `list` one child per item. A child is reused while its key exists, which preserves the keyboard focus. */
export function showList(list, items, template, keyOf, fill) {
  const keys = items.map(keyOf);
  for (const child of [...list.children]) if (!keys.includes(child.dataset.key)) child.remove();
  items.forEach((item, at) => {
    if (list.children[at]?.dataset.key !== keys[at]) {
      const known = [...list.children].slice(at).find((child) => child.dataset.key === keys[at]);
      list.insertBefore(known ?? fromTemplate(template), list.children[at] ?? null).dataset.key = keys[at];
    }
    fill(list.children[at], item);
  });
}

export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const sentence = (text) => capital(text).replace(/\.?$/, ".");
export const number = (value) => (value === null ? "–" : Math.round(value).toLocaleString("en"));
export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

export function duration(seconds) {
  if (seconds === null) return "–";
  const [unit, length] = [["d", 86400], ["h", 3600], ["min", 60]].find(([, each]) => seconds >= 2 * each) ?? ["s", 1];
  return `${Math.floor(seconds / length)} ${unit}`;
}

/** Return a time in the browser's zone, with the zone's name: raftctl, the log and a schedule may use others. */
export function clock(seconds) {
  if (seconds === null) return "–";
  const date = new Date(seconds * 1000), now = new Date();
  const day = date.toDateString() === now.toDateString() ? { second: "2-digit" } : { day: "numeric", month: "short" };
  const year = date.getFullYear() === now.getFullYear() ? {} : { year: "numeric" };
  return date.toLocaleString("en-GB", { ...year, ...day, hour: "2-digit", minute: "2-digit", timeZoneName: "short" });
}
