// Builds the page's elements. Strings become only text nodes or attributes, so user data is never parsed as markup.

/** @typedef {Node | string | null | undefined | false} Child */
/** @typedef {Record<string, string | number | boolean | null | undefined>} Attributes */

/**
 * @template {Element} E
 * @param {E} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null && value !== false) element.setAttribute(name, value === true ? "" : String(value));
  }
  for (const child of children) if (child) element.append(child);
  return element;
}

/**
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} name
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function h(name, attributes = {}, ...children) {
  return fill(document.createElement(name), attributes, children);
}

/**
 * @param {keyof SVGElementTagNameMap} name
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function svg(name, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", name), attributes, children);
}

/**
 * Sets the children of `parent`, and keeps unchanged nodes, so that focus, selection and scrolling survive a
 * refresh. The children must have no listeners, since an old element may stand in for a new one.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function update(parent, ...children) {
  const wanted = [...h("div", {}, ...children).childNodes];
  wanted.forEach((fresh, index) => {
    const old = parent.childNodes[index];
    if (!old) {
      parent.append(fresh);
    } else if (!old.cloneNode().isEqualNode(fresh.cloneNode())) {
      old.replaceWith(fresh);
    } else if (old instanceof Element && !old.isEqualNode(fresh)) {
      update(old, ...fresh.childNodes);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/** A button that keeps the focus when it is disabled. @param {string} text @param {() => void} act */
export function button(text, act) {
  const element = h("button", { type: "button" }, text);
  element.addEventListener("click", () => element.ariaDisabled === "true" || act());
  return element;
}

/** A field for a name or a number. @param {Attributes} attributes */
export function field(attributes) {
  return h("input", { type: "search", autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attributes });
}

/** @typedef {"good" | "warn" | "bad" | "plain"} Tone */

/** A short status label. @param {Tone} tone @param {string} text */
export function badge(tone, text) {
  return h("span", { class: `badge ${tone}` }, text);
}

/** A message from the node, with its `commands` formatted as code. @param {string} text */
export function prose(text) {
  return text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", {}, part) : part));
}

/** @param {Tone} tone @param {string} title @param {string} text */
export function notice(tone, title, text) {
  return h("div", { class: `notice ${tone}` }, h("strong", {}, title), " ", ...prose(text));
}

/** The placeholder for an empty list. @param {string} title @param {string} text */
export function empty(title, text) {
  return h("div", { class: "empty" }, h("strong", {}, title), h("p", {}, ...prose(text)));
}

/** A row of headline figures. @param {[label: string, value: Child][]} all */
export function figures(all) {
  const figure = (/** @type {[string, Child]} */ [label, value]) => h("div", {}, h("dt", {}, label), h("dd", {}, value));
  return h("dl", { class: "card figures" }, ...all.map(figure));
}

/**
 * @template T
 * @typedef {{ title: string, cell: (row: T) => Child, class?: string }} Column
 */

/**
 * A table whose rows become blocks on a narrow screen. The first column names the row.
 * @template T
 * @param {string} label
 * @param {Column<T>[]} columns
 * @param {T[]} rows
 */
export function table(label, columns, rows) {
  const head = columns.map((column) => h("th", { scope: "col", class: column.class }, column.title));
  const cells = (/** @type {T} */ row) =>
    columns.map((column, index) =>
      index === 0
        ? h("th", { scope: "row", class: column.class }, column.cell(row))
        : h("td", { class: column.class, "data-title": column.title }, column.cell(row)),
    );
  const body = rows.map((row) => h("tr", {}, ...cells(row)));
  return h("table", { "aria-label": label }, h("thead", {}, h("tr", {}, ...head)), h("tbody", {}, ...body));
}
