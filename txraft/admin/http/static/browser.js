// The code shared by the state view and the tables view: a path, a list, and pagination.

import { fromTemplate, make, number } from "./common.js";

export const PAGE = 50;

/** Return the URL of a view. `path` is a list of strings. `options` has the view's own parameters. */
export function addressOf(view, path, offset = 0, options = {}) {
  const others = Object.entries({ ...options, ...(offset ? { offset } : {}) });
  const query = new URLSearchParams([...path.map((step) => ["path", step]), ...others]);
  return `#${view}${query.size ? "?" : ""}${query}`;
}

/** Return a table element. A cell is a string or an element. */
export function tableOf(titles, rows, className) {
  const head = make("tr", {}, ...titles.map((title) => make("th", { scope: "col" }, title)));
  const body = rows.map((cells) => make("tr", {}, ...cells.map((cell) => make("td", {}, cell))));
  return make("table", { className }, make("thead", {}, head), make("tbody", {}, ...body));
}

export class Browser {
  /**
   * `load({path, offset, options}, signal, isRefresh)` returns `{content, shown, total, note}`: an element, the numbers
   * of items in it and in the whole list, and a text for below. `total` is null if there is no list. With `isOpenEnded`,
   * the list may be longer.
   */
  constructor(section, view, load) {
    Object.assign(this, { section, view, load, path: [], offset: 0, options: {}, total: null, control: null });
    this.pager = section.querySelector(".content").insertAdjacentElement("afterend", fromTemplate("pager"));
    this.pager.addEventListener("click", ({ target }) => {
      if (target.dataset.to === "same") this.refresh(true);
      else if (target.dataset.to && target.ariaDisabled !== "true") {
        location.hash = addressOf(view, this.path, this.offsets[target.dataset.to], this.options);
      }
    });
  }

  get offsets() {
    const last = Math.max(Math.ceil(this.total / PAGE) - 1, 0) * PAGE, next = this.offset + PAGE;
    const previous = Math.min(Math.max(this.offset - PAGE, 0), last);
    return { first: 0, previous, next: next < this.total ? next : this.offset, last };
  }

  /** Show the page that the URL's parameters select. `title` is the first item of the displayed path. */
  show(query, title) {
    const content = this.section.querySelector(".content");
    // Move the keyboard focus, because the focused link is about to be removed.
    if (document.activeElement.matches("a") && this.section.contains(document.activeElement)) content.focus();
    this.path = query.getAll("path");
    this.offset = /^\d{1,15}$/.test(query.get("offset")) ? Number(query.get("offset")) : 0;
    this.options = Object.fromEntries([...query].filter(([name]) => name !== "path" && name !== "offset"));
    this.section.querySelector(".trail").replaceChildren(...[title, ...this.path].map((step, at) => {
      const properties = { href: addressOf(this.view, this.path.slice(0, at)) };
      return make("a", { ...properties, ariaCurrent: at === this.path.length ? "page" : null }, step || '""');
    }));
    this.refresh(false).then(() => content.scrollTo({ top: 0 }));
  }

  async refresh(isRefresh) {
    this.control?.abort();
    const { signal } = (this.control = new AbortController()), content = this.section.querySelector(".content");
    content.ariaBusy = "true";
    const page = await this.load(this, signal, isRefresh).catch((error) => {
      const text = error.problem ? error.problem.message : "The server hasn't answered.";
      return { content: make("p", { className: "empty" }, text), total: null, hasFailed: true };
    });
    if (signal.aborted) return;
    content.ariaBusy = null;
    content.dataset.state = page.hasFailed ? "warning" : "";
    const nothing = page.total ? "There are no items on this page." : "Empty.";
    content.replaceChildren(page.shown === 0 ? make("p", { className: "empty" }, nothing) : page.content);
    this.showPager(page);
  }

  showPager({ shown, total, note, isOpenEnded, hasFailed }) {
    this.total = total;
    const whole = isOpenEnded ? ", and more" : ` of ${number(total)}`;
    const range = shown && `${number(this.offset + 1)}–${number(this.offset + shown)}${whole}`;
    this.pager.querySelector("[data-to=last]").hidden = Boolean(isOpenEnded);
    this.pager.querySelector(".range").textContent = hasFailed ? "Not loaded" : [range, note].filter(Boolean).join(" · ");
    this.pager.querySelector("nav").hidden = total === null || (total <= PAGE && !this.offset);
    for (const button of this.pager.querySelectorAll("nav button")) {
      button.ariaDisabled = this.offsets[button.dataset.to] === this.offset ? "true" : null;
    }
  }
}
