// The placement map: one column per executor, hottest first, and one cell per shard, sized by load.
// Pools are balanced separately, so each has its own group of columns and its own mean.
//
// It uses a canvas to stay fast with a thousand executors. A readout describes the selected cell,
// and Enter or a click opens it.

import { fleetUnit, formatCount, formatHold, formatInteger, formatNumber, formatPercent, hottestFirst, unitFor } from "./format.js";
import { byId, el, renderList, setText } from "./dom.js";
import { hasPools } from "./pools.js";

const HEIGHT = 240;
const LABEL_PX = 18; // room for the pools' names above the columns
const LINE_PX = 1;
const CELL_MIN_PX = 3; // smaller cells get no separator or mark
const NAME_PX = 16; // the width of a vertical name
const NAME_CHARACTERS_MAX = 24;

export class PlacementMap {
  #canvas = byId("map");
  #readout = byId("map-readout");
  #columns = [];
  #groups = new Map();
  #placement = null;
  #failing = new Set();
  #cells = [];
  #selected = null; // `{executor, key}`, because the cells' order changes with the loads
  #open;

  constructor(open) {
    this.#open = open;
    this.#canvas.addEventListener("pointermove", (event) => this.#onPointer(event));
    this.#canvas.addEventListener("pointerleave", () => this.#select(null));
    this.#canvas.addEventListener("click", (event) => {
      this.#onPointer(event); // a tap has no hover before it
      this.#openSelected();
    });
    this.#canvas.addEventListener("keydown", (event) => this.#onKey(event));
    new ResizeObserver(() => this.draw()).observe(this.#canvas.parentElement);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.draw());
  }

  /** Draw a placement, or nothing if it is null. */
  show(placement) {
    this.#placement = placement;
    if (!placement) return this.#clear();
    this.#failing = new Set(placement.executors.flatMap((executor) => executor.failing_cells ?? []));
    setText(byId("map-warm"), placement.high_mark === null ? "over 10 % above the best possible" : "above the high mark");
    const byUse = hottestFirst(placement);
    this.#columns = byUse.toSorted((a, b) => compare(a.pool, b.pool));
    this.#groups = groupByPool(this.#columns, placement);
    const { format } = fleetUnit(placement);
    const describe = ({ executor, utilisation }) => `${executor} at ${format(utilisation)}`;
    const summary = placement.executors.length === 0
      ? "No executor is running."
      : `${formatCount(placement.executors.length, "executor")}, ${hasPools(placement) ? "by pool and " : ""}hottest first: ` +
        `${describe(byUse[0])}, ${describe(byUse.at(-1))}. Arrow keys select a shard ` +
        "and Enter opens it. The Executors table has the same data.";
    this.#canvas.setAttribute("aria-label", `Placement map. ${summary}`);
    this.draw();
  }

  #clear() {
    [this.#columns, this.#cells, this.#selected] = [[], [], null];
    this.#canvas.width = 0; // erases it
    this.#canvas.setAttribute("aria-label", "Placement map");
    byId("map-names").replaceChildren();
    setText(this.#readout, "");
  }

  // A selected shard stays selected when it moves. The cell without a key belongs to its executor.
  get #selectedCell() {
    const { executor, key } = this.#selected ?? {};
    return this.#cells.find((cell) => cell.key === key && (key !== null || cell.executor === executor));
  }

  draw() {
    if (!this.#placement) return;
    const width = this.#canvas.parentElement.clientWidth;
    const scale = Math.min(2, devicePixelRatio || 1);
    const pixelWidth = Math.round(width * scale);
    if (this.#canvas.width !== pixelWidth) {
      this.#canvas.width = pixelWidth;
      this.#canvas.height = HEIGHT * scale;
      this.#canvas.style.height = `${HEIGHT}px`;
    }
    const ctx = this.#canvas.getContext("2d");
    ctx.setTransform(scale, 0, 0, scale, 0, 0);
    ctx.clearRect(0, 0, width, HEIGHT);
    const palette = readPalette();
    const highest = Math.max(this.#placement.hottest, ...this.#columns.map((executor) => executor.utilisation));
    const upper = Math.max(1e-9, highest * 1.06) /
      (hasPools(this.#placement) ? 1 - LABEL_PX / HEIGHT : 1);
    this.#cells = [];
    const step = width / Math.max(1, this.#columns.length);
    const gap = step > 24 ? 4 : step > 6 ? 1 : 0;
    const column = Math.min(step - gap, 128);
    this.#columns.forEach((executor, columnIndex) => {
      const left = columnIndex * step + (step - gap - column) / 2;
      this.#drawColumn(ctx, palette, executor, columnIndex, left, column, upper);
    });
    const drawLevel = (value, colour, dash, left = 0, right = width) => {
      const y = Math.round(HEIGHT - (value / upper) * HEIGHT) + 0.5;
      ctx.strokeStyle = colour;
      ctx.setLineDash(dash);
      ctx.beginPath();
      ctx.moveTo(left, y);
      ctx.lineTo(right, y);
      ctx.stroke();
      ctx.setLineDash([]);
    };
    if (this.#columns.length === 0) {
      ctx.fillStyle = palette.quiet;
      ctx.font = "14px system-ui, sans-serif";
      ctx.textAlign = "center";
      ctx.fillText("No executor is running.", width / 2, HEIGHT / 2);
    } else {
      for (const [pool, { first, count, mean }] of this.#groups) {
        const [left, right] = [first * step, (first + count) * step - gap];
        drawLevel(mean, palette.mean, [], left, right);
        if (hasPools(this.#placement)) drawPoolLabel(ctx, palette, pool, left, right);
      }
      if (!this.#placement.isByCount) drawLevel(this.#placement.best_possible_hottest, palette.best, [5, 4]);
    }
    this.#drawSelection(ctx, palette);
    this.#drawNames(ctx, step, gap);
    this.#showReadout();
  }

  // Names turn vertical if they do not fit. If they still do not, only every nth column has one.
  #drawNames(ctx, step, gap) {
    const list = byId("map-names");
    const every = Math.ceil(NAME_PX / Math.max(step, 0.01));
    const format = this.#placement.isByCount ? formatInteger : fleetUnit(this.#placement).format;
    const labels = this.#columns.filter((_, index) => index % every === 0).map((executor) => ({
      name: shorten(executor.executor),
      value: executor.status === "active" ? format(executor.utilisation) : executor.status,
      status: executor.status,
    }));
    ctx.font = `12px ${getComputedStyle(list).fontFamily}`;
    const fits = (text) => ctx.measureText(text).width <= step - 6;
    list.classList.toggle("vertical", !labels.every(({ name, value }) => fits(name) && fits(value)));
    const createItem = () => el("li", {}, el("span"), " ", el("span"));
    renderList(list, [...labels.entries()], createItem, (item, [index, label]) => {
      item.className = label.status;
      item.style.marginLeft = `${(index * every + 0.5) * step - gap / 2}px`;
      setText(item.firstChild, label.name);
      setText(item.lastChild, label.value);
    });
  }

  #drawColumn(ctx, palette, executor, columnIndex, left, width, upper) {
    const heightOf = (load) => (load / executor.capacity / upper) * HEIGHT;
    const isClosed = !executor.may_receive;
    const isDrained = executor.status === "draining" || executor.status === "drained";
    if (isDrained) drawOutline(ctx, palette.drained, left, width);
    const closedColour = isDrained ? palette.drained : palette.closed;
    let bottom = HEIGHT;
    const drawCell = (key, load, mark, shards) => {
      const height = heightOf(load);
      const cell = {
        executor: executor.executor, columnIndex, key, load, mark, shards, left, width, top: bottom - height, height,
      };
      this.#cells.push(cell);
      ctx.fillStyle = isClosed ? closedColour : this.#cellColour(palette, executor, key === null ? 0 : shards);
      if (mark === "failing") ctx.fillStyle = palette.failing;
      ctx.globalAlpha = key === null ? 0.45 : 1; // the lightest shards share one paler cell
      const line = height > CELL_MIN_PX && width > CELL_MIN_PX ? LINE_PX : 0;
      ctx.fillRect(left, cell.top, width, Math.max(0, height - line));
      ctx.globalAlpha = 1;
      if (height > CELL_MIN_PX && width > CELL_MIN_PX) drawMark(ctx, palette, mark, cell);
      bottom -= height;
    };
    executor.cells.forEach(([key, load, mark], index) =>
      drawCell(key, load, this.#failing.has(key) ? "failing" : mark, index));
    // An empty executor gets an empty cell, so that it can be selected.
    if (executor.rest > 0 || executor.shards === 0) drawCell(null, executor.rest_load, "", executor.rest);
    if (isClosed && width > CELL_MIN_PX) hatch(ctx, palette.paper, left, bottom, width, HEIGHT - bottom);
  }

  // Warm is above the high mark, or without one above the best possible. Cool is below the mean.
  // Adjacent cells alternate shades.
  #cellColour(palette, executor, index) {
    if (this.#placement.isByCount) return palette.even[index % 2];
    const { high_mark: highMark, best_possible_hottest: best } = this.#placement;
    const isHot = executor.utilisation > (highMark ?? 1.1 * best);
    const isCold = executor.utilisation < 0.9 * this.#groups.get(executor.pool).mean;
    return (isHot ? palette.warm : isCold ? palette.cool : palette.even)[index % 2];
  }

  #drawSelection(ctx, palette) {
    const cell = this.#selectedCell;
    if (!cell) return;
    ctx.strokeStyle = palette.text;
    ctx.lineWidth = 2;
    ctx.strokeRect(cell.left - 1, cell.top - 1, cell.width + 2, Math.max(3, cell.height) + 1);
    ctx.lineWidth = 1;
  }

  #onPointer(event) {
    const box = this.#canvas.getBoundingClientRect();
    const [x, y] = [event.clientX - box.left, event.clientY - box.top];
    const step = box.width / Math.max(1, this.#columns.length);
    const column = Math.floor(x / step);
    const within = this.#cells.findIndex(
      (cell) => cell.columnIndex === column && y >= cell.top && y < cell.top + cell.height);
    this.#select(within >= 0 ? within : this.#cells.findIndex((cell) => cell.columnIndex === column));
  }

  #onKey(event) {
    if (event.key === "Enter" || event.key === " ") {
      event.preventDefault();
      this.#openSelected();
      return;
    }
    const [across, up] = {
      ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, 1], ArrowDown: [0, -1],
    }[event.key] ?? [0, 0];
    if (!across && !up) return;
    event.preventDefault();
    const current = this.#selectedCell;
    if (!current) return this.#select(0);
    const column = Math.max(0, Math.min(this.#columns.length - 1, current.columnIndex + across));
    const next = across ? this.#cells.findIndex((cell) => cell.columnIndex === column) : this.#cells.indexOf(current) + up;
    if (this.#cells[next]?.columnIndex === column) this.#select(next);
  }

  #select(index) {
    this.#selected = this.#cells[index] ?? null;
    this.draw();
  }

  #showReadout() {
    const cell = this.#selectedCell;
    if (!cell) {
      setText(this.#readout, "Hover over a cell or use the arrow keys to read it.");
      return;
    }
    const executor = this.#columns[cell.columnIndex];
    const { isByCount } = this.#placement;
    const join = (...parts) => parts.filter(Boolean).join(", ");
    const used = executor.has_capacity
      ? `utilisation ${unitFor(true, this.#placement.high_mark).format(executor.utilisation)}`
      : `load ${formatNumber(executor.load)}`;
    const pool = hasPools(this.#placement) ? ` in pool ${executor.pool}` : "";
    const executorText = `${executor.executor}${pool} — ` +
      join(!isByCount && used, formatCount(executor.shards, "shard"),
        executor.strays > 0 && `${formatInteger(executor.strays)} running but not owned`, executor.status !== "active" && executor.status);
    const share = executor.load > 0 ? ` (${formatPercent(cell.load / executor.load)} of the executor's load)` : "";
    const shardText = cell.key === null
      ? join(formatCount(cell.shards, isByCount ? "more shard" : "lighter shard"), !isByCount && formatNumber(cell.load))
      : join(cell.key, !isByCount && `load ${formatNumber(cell.load)}${share}`, formatHold(cell.mark));
    setText(this.#readout, executor.shards === 0 ? executorText : `${executorText} · ${shardText}`);
  }

  #openSelected() {
    const cell = this.#selectedCell;
    if (!cell) return;
    if (cell.key === null) this.#open("executor", cell.executor);
    else this.#open("shard", cell.key);
  }
}

const compare = (a, b) => Number(a > b) - Number(a < b);

// Cut the middle, because generated names differ at the end.
function shorten(name) {
  const characters = [...name];
  if (characters.length <= NAME_CHARACTERS_MAX) return name;
  const half = NAME_CHARACTERS_MAX / 2;
  return `${characters.slice(0, half - 1).join("")}…${characters.slice(-half).join("")}`;
}

// A drained executor has no cells to colour, so its whole column is tinted and outlined.
function drawOutline(ctx, colour, left, width) {
  const box = [left + 0.5, LABEL_PX + 0.5, width - 1, HEIGHT - LABEL_PX - 1];
  ctx.save();
  ctx.fillStyle = ctx.strokeStyle = colour;
  ctx.setLineDash([3, 3]);
  ctx.strokeRect(...box);
  ctx.globalAlpha = 0.14;
  ctx.fillRect(...box);
  ctx.restore();
}

// Each pool's range of columns and mean utilisation. Closed executors count while they have load.
function groupByPool(columns, placement) {
  const groups = new Map();
  columns.forEach((executor, index) => {
    if (!groups.has(executor.pool)) groups.set(executor.pool, { first: index, count: 0, load: 0, capacity: 0 });
    const group = groups.get(executor.pool);
    group.count += 1;
    group.load += executor.load;
    if (executor.may_receive || executor.load > 0) group.capacity += executor.capacity;
    group.mean = hasPools(placement) ? group.load / (group.capacity || 1) : placement.mean;
  });
  return groups;
}

function drawPoolLabel(ctx, palette, pool, left, right) {
  ctx.save();
  ctx.beginPath();
  ctx.rect(left, 0, right - left, LABEL_PX);
  ctx.clip();
  ctx.fillStyle = palette.quiet;
  ctx.font = "12.5px system-ui, sans-serif";
  ctx.textAlign = "left";
  ctx.fillText(pool, left, LABEL_PX - 6);
  ctx.globalAlpha = 0.25;
  ctx.fillRect(left, LABEL_PX - 3, right - left, 3);
  ctx.restore();
}

// A ring marks a cooldown, hatching a pin, a bar a handoff, and a slash a failing shard.
function drawMark(ctx, palette, mark, { left, top, width, height }) {
  if (mark === "cooldown") {
    ctx.strokeStyle = palette.ring;
    ctx.lineWidth = 1.5;
    ctx.strokeRect(left + 1.5, top + 1.5, Math.max(0, width - 3), Math.max(0, height - 4));
    ctx.lineWidth = 1;
  } else if (mark === "pinned") {
    hatch(ctx, palette.paper, left, top, width, height);
  } else if (mark === "failing") {
    ctx.strokeStyle = palette.paper;
    ctx.beginPath();
    ctx.moveTo(left, top);
    ctx.lineTo(left + width, top + height);
    ctx.stroke();
  } else if (mark === "in_flight") {
    ctx.fillStyle = palette.moving;
    ctx.fillRect(left, top, Math.min(width, 5), height - LINE_PX);
  }
}

function hatch(ctx, colour, left, top, width, height) {
  ctx.save();
  ctx.beginPath();
  ctx.rect(left, top, width, height);
  ctx.clip();
  ctx.strokeStyle = colour;
  ctx.globalAlpha = 0.55;
  ctx.beginPath();
  for (let offset = -height; offset < width; offset += 6) {
    ctx.moveTo(left + offset, top + height);
    ctx.lineTo(left + offset + height, top);
  }
  ctx.stroke();
  ctx.restore();
}

function readPalette() {
  const style = getComputedStyle(document.documentElement);
  const cssColour = (name) => style.getPropertyValue(`--${name}`).trim();
  return {
    warm: [cssColour("warm"), cssColour("warm-2")],
    even: [cssColour("even"), cssColour("even-2")],
    cool: [cssColour("cool"), cssColour("cool-2")],
    closed: cssColour("closed"),
    drained: cssColour("drained"),
    failing: cssColour("lost"),
    ring: cssColour("paper"),
    moving: cssColour("best"),
    mean: cssColour("mean"),
    best: cssColour("best"),
    text: cssColour("ink"),
    quiet: cssColour("quiet"),
    paper: cssColour("paper"),
  };
}
