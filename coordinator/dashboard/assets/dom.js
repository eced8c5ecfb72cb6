// DOM helpers. They never parse markup, so user-supplied names always stay text.
// They also isolate right-to-left text, which would otherwise reorder the values next to it.

const SVG = "http://www.w3.org/2000/svg";
const RTL_WORD = "[\u0590-\u061b\u061d-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]+";
const RTL_PHRASE = `${RTL_WORD}(?:(?:[,.!?]? |[\u200c\u200d])${RTL_WORD})*`;
const DIRECTION_CONTROL = /[\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/u;
const ISOLATED = new RegExp(`(${RTL_PHRASE}|${DIRECTION_CONTROL.source})`, "u");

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

// Wrap each right-to-left phrase and each direction control in <bdi>. This works on whole messages
// because the API's explanations contain keys too. The style sheet shows a control's code.
function isolate(text) {
  return text.split(ISOLATED).map((part, index) => {
    if (index % 2 === 0) return part;
    const node = document.createElement("bdi");
    node.textContent = part;
    if (DIRECTION_CONTROL.test(part)) node.dataset.code = part.charCodeAt(0).toString(16).padStart(4, "0");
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

export function setVisible(node, isShown) {
  node.hidden = !isShown;
}

/** Set a relative width through the CSSOM, because the CSP forbids style attributes. */
export function setWidth(node, ratio) {
  const width = `${Math.max(0, Math.min(100, ratio * 100)).toFixed(1)}%`;
  if (node.style.width !== width) node.style.width = width;
}

/** Render one child per row, reusing existing children to preserve focus. */
export function renderList(parent, rows, create, update) {
  while (parent.children.length > rows.length) parent.lastElementChild.remove();
  while (parent.children.length < rows.length) labelCells(parent.appendChild(create()));
  rows.forEach((row, index) => update(parent.children[index], row));
}

// A narrow screen shows each cell below its own copy of the column heading.
function labelCells(row) {
  for (const cell of row.cells ?? []) {
    cell.dataset.label = row.closest("table").rows[0].cells[cell.cellIndex].textContent;
  }
}

/** Create a table row with one empty cell per class name. */
export function blankRow(...classNames) {
  return el("tr", {}, ...classNames.map((name) => el("td", name ? { class: name } : {})));
}
