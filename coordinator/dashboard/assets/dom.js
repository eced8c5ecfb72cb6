// DOM helpers. They never parse markup, so user-supplied names always stay text.
// They also isolate right-to-left text, which would otherwise reorder the values next to it.

const SVG = "http://www.w3.org/2000/svg";
const RTL_WORD = "[\u0590-\u061b\u061d-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]+";
const RTL_PHRASE = `${RTL_WORD}(?:(?:[,.!?]? |[\u200c\u200d])${RTL_WORD})*`;
// Direction controls, and characters without width that come with pasted text. Some scripts need the joiners.
const INVISIBLE = /[\u00ad\u061c\u200b\u200e\u200f\u2028-\u202e\u2060\u2066-\u2069\ufeff]/u;
const ISOLATED = new RegExp(`(${RTL_PHRASE}|${INVISIBLE.source})`, "u");

/** Create an HTML element. `on*` attributes become event listeners. */
export function el(tag, attributes = {}, ...children) {
  return populate(document.createElement(tag), attributes, children);
}

/** Create an SVG element. */
export function svg(tag, attributes = {}, ...children) {
  return populate(document.createElementNS(SVG, tag), attributes, children);
}

function populate(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else node.setAttribute(name, value === true ? "" : String(value));
  }
  node.append(...children.filter((child) => child !== null && child !== undefined)
    .flatMap((child) => (typeof child === "string" ? isolate(child) : child)));
  return node;
}

// Wrap each right-to-left phrase and each invisible character in <bdi>. This works on whole messages
// because the API's explanations contain keys too. The style sheet shows an invisible character's code.
function isolate(text) {
  return text.split(ISOLATED).map((part, index) => {
    if (index % 2 === 0) return part;
    const node = document.createElement("bdi");
    node.textContent = part;
    if (INVISIBLE.test(part)) node.dataset.code = part.charCodeAt(0).toString(16).padStart(4, "0");
    return node;
  }).filter(Boolean);
}

export const byId = (id) => document.getElementById(id);

/** Set the text only if it changed, which preserves selections and screen reader position. */
export function setText(node, text) {
  const content = String(text);
  if (node.textContent !== content) node.replaceChildren(...isolate(content));
}

/** Like `setText`, but parts between backticks become <code> elements. */
export function setTextWithCode(node, text) {
  const parts = text.split("`");
  if (node.textContent === parts.join("")) return;
  node.replaceChildren(...parts.flatMap((part, index) => (index % 2 ? el("code", {}, part) : isolate(part))));
}

/** The children for a sentence in which names between backticks are code. Other backticks are a user's, and stay. */
export function withCode(text) {
  return text.split(/`([a-z_]+=?)`/).map((part, index) => (index % 2 ? el("code", {}, part) : part));
}

export function setVisible(node, isShown) {
  node.hidden = !isShown;
}

/** Set a relative width through the CSSOM, because the CSP forbids style attributes. */
export function setWidth(node, ratio) {
  const width = `${Math.max(0, Math.min(100, ratio * 100)).toFixed(1)}%`;
  if (node.style.width !== width) node.style.width = width;
}

/** A button that opens the dialog of the shard, executor or job that its text names. */
export function link(kind, open, text = "") {
  return el("button", { type: "button", class: "link", onclick: (event) => open(kind, event.currentTarget.textContent) }, text);
}

const rowKeys = new WeakMap();

/**
 * Render one child per row. A row keeps its child from one call to the next, as `keyOf` identifies
 * it. By position alone, a focused button would come to stand for another row when the order changes.
 */
export function renderList(parent, rows, create, update, keyOf = () => "") {
  const existing = groupBy(parent.children, (child) => rowKeys.get(child));
  const children = rows.map((row) => {
    const key = keyOf(row);
    const child = existing.get(key)?.shift() ?? labelCells(parent.appendChild(create()));
    rowKeys.set(child, key);
    update(child, row);
    return child;
  });
  arrange(parent, children);
}

/**
 * Make the children equal to `wanted`, and keep the nodes that need not change, with their focus,
 * selection, entered text and listeners. Nodes match by type and `id` or `data-key`, and then by order.
 */
export function patchChildren(parent, wanted) {
  const keyOf = (node) => `${node.nodeName} ${node.id || node.dataset?.key || ""}`;
  const existing = groupBy(parent.childNodes, keyOf);
  arrange(parent, wanted.map((model) => {
    const node = existing.get(keyOf(model))?.shift();
    if (node && !node.isEqualNode(model)) patch(node, model);
    return node ?? model;
  }));
}

function patch(node, model) {
  if (node instanceof Text) {
    node.data = model.data;
    return;
  }
  for (const name of node.getAttributeNames()) if (!model.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of model.attributes) if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  if (!model.hasAttribute("data-own-text")) patchChildren(node, [...model.childNodes]);
}

function groupBy(nodes, keyOf) {
  const groups = new Map();
  for (const node of nodes) {
    const key = keyOf(node);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(node);
  }
  return groups;
}

// Moving a node ends its focus and selection, so the others move around the one that has either.
function arrange(parent, children) {
  const kept = new Set(children);
  for (const child of [...parent.childNodes]) if (!kept.has(child)) child.remove();
  const fixed = [document.activeElement, getSelection().anchorNode]
    .map((inUse) => children.findIndex((child) => child.contains(inUse))).find((index) => index >= 0) ?? 0;
  if (children.length === 0) return;
  if (children[fixed].parentNode !== parent) parent.prepend(children[fixed]);
  for (let at = fixed - 1; at >= 0; at -= 1) {
    if (children[at].nextSibling !== children[at + 1]) children[at + 1].before(children[at]);
  }
  for (let at = fixed + 1; at < children.length; at += 1) {
    if (children[at].previousSibling !== children[at - 1]) children[at - 1].after(children[at]);
  }
}

// A narrow screen shows each cell below its own copy of the column heading.
function labelCells(row) {
  for (const cell of row.cells ?? []) {
    cell.dataset.label = row.closest("table").rows[0].cells[cell.cellIndex].textContent;
  }
  return row;
}

/** Create a table row with one empty cell per class name. */
export function blankRow(...classNames) {
  return el("tr", {}, ...classNames.map((name) => el("td", name ? { class: name } : {})));
}
