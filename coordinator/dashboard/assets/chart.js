// The SVG chart of load over time, with crashes, moves, and a readout for pointer and keyboard.

import { fleetUnit, formatCount, formatMinute, formatTick, formatTime } from "./format.js";
import { byId, el, renderList, setText, setVisible, svg } from "./dom.js";

const WIDTH_MIN = 320;
const HEIGHT = 260;
const LEFT = 68;
const RIGHT = 14;
const TOP = 12;
const BOTTOM = 24;
const MOVES_HEIGHT = 38; // px
const BAR_WIDTH = 6; // px
const LABEL_WIDTH = 64; // px

let width = 1000; // follows the displayed width, so that text is not scaled
const SPAN_MIN_MS = 120000; // lets a new cluster's short history fill the chart
const GAP_MS = 150000; // a longer gap between points breaks the line

const LINES = [
  ["static_hash", "Static hash", "utilisation of the hottest executor under static hashing, without bursts"],
  ["best_possible", "Best possible", "lower bound for the hottest executor"],
  ["coldest", "Coldest", "utilisation of the coldest executor"],
  ["mean", "Mean", "total load divided by total capacity"],
  ["hottest", "Hottest", "utilisation of the hottest executor"],
];

const COUNT_TITLES = { hottest: "Most", mean: "Mean", coldest: "Fewest" };

export class Chart {
  #svg = byId("chart");
  #readout = byId("chart-readout");
  #points = [];
  #moves = [];
  #movesKnownFromMs = Infinity;
  #hasOlder = false;
  #crashes = [];
  #thresholds = {};
  #isByCount = false;
  #unit = fleetUnit(null);
  #hashScope = "";
  #spanMs = 15 * 60000;
  #nowMs = Date.now();
  #cursor = null;

  constructor() {
    this.#svg.addEventListener("pointermove", (event) => this.#onPointer(event));
    this.#svg.addEventListener("pointerleave", () => this.#setCursor(null));
    this.#svg.addEventListener("keydown", (event) => this.#onKey(event));
    new ResizeObserver(() => this.draw()).observe(this.#svg.parentElement);
    const legend = byId("chart-legend");
    for (const [name] of [...LINES].reverse()) {
      legend.append(
        el("div", { class: "legend" },
          el("span", { class: `swatch ${name}`, "aria-hidden": "true" }),
          el("dt"),
          el("dd", { id: `now-${name}` }, "–")),
      );
    }
    legend.append(
      el("div", { id: "chart-crashes", class: "legend", title: "executors that ended without leaving", hidden: true },
        el("span", { class: "swatch crash", "aria-hidden": "true" }),
        el("dt", {}, "Crashes"),
        el("dd")),
    );
  }

  set spanMs(spanMs) {
    this.#spanMs = spanMs;
    this.#cursor = null;
    this.draw();
  }

  /** Replace the data. `points` are sorted by time, `moves` are `{ms, count}`, and `crashes` have `ms`. */
  show({ points, moves, movesKnownFromMs, hasOlder, crashes, isByCount, unit, hashScope }, thresholds, nowMs) {
    [this.#movesKnownFromMs, this.#hasOlder] = [movesKnownFromMs, hasOlder];
    [this.#isByCount, this.#unit, this.#hashScope] = [isByCount, unit, hashScope];
    [this.#points, this.#moves, this.#crashes] = [points, moves, crashes];
    [this.#thresholds, this.#nowMs] = [thresholds, nowMs];
    this.draw();
  }

  // The selected time range, shortened to the available history.
  get #visibleMs() {
    const known = this.#nowMs - (this.#points[0]?.ms ?? this.#nowMs);
    return Math.min(this.#spanMs, Math.max(SPAN_MIN_MS, known));
  }

  draw() {
    width = Math.max(WIDTH_MIN, this.#svg.clientWidth);
    this.#svg.setAttribute("viewBox", `0 0 ${width} ${HEIGHT + MOVES_HEIGHT + 2}`);
    const spanMs = this.#visibleMs;
    const fromMs = this.#nowMs - spanMs;
    const visible = this.#points.filter((point) => point.ms >= fromMs);
    const newest = this.#points.at(-1);
    this.#drawLegend(newest);
    const crashes = this.#crashes.filter((crash) => crash.ms >= fromMs && crash.ms <= this.#nowMs);
    setVisible(byId("chart-crashes"), crashes.length > 0);
    setText(byId("chart-crashes").lastChild, crashes.length);
    const knownMs = Math.min(this.#movesKnownFromMs, this.#nowMs);
    const unknown = visible[0]?.ms < knownMs ? ` Moves before ${formatTime(new Date(knownMs))} are unknown.` : "";
    setVisible(byId("chart-older"), Boolean(unknown) && this.#hasOlder);
    const upper = Math.max(this.#unit.axisMin, axisMax(visible, this.#thresholds));
    const x = (ms) => LEFT + ((ms - fromMs) / spanMs) * (width - LEFT - RIGHT);
    const y = (value) => TOP + (1 - value / upper) * (HEIGHT - TOP - BOTTOM);
    this.#svg.replaceChildren(
      svg("title", { id: "chart-title" }, this.#isByCount ? "Shards over time" : "Load over time"),
      svg("desc", { id: "chart-text" },
        describe(visible, this.#moves, fromMs, this.#unit) + unknown + describeCrashes(crashes)),
      ...(newest ? drawGrid(upper, fromMs, spanMs, x, y, this.#unit) : []),
      ...drawThresholds(this.#thresholds, newest, x, y, fromMs, this.#nowMs),
      ...LINES.map(([name]) => svg("path", { class: `line ${name}`, d: linePath(visible, name, x, y, upper) })),
      ...crashes.map((crash) => drawCrash(crash, x)),
      ...(unknown ? [drawUnknownMoves(x(knownMs), unknown)] : []),
      ...(newest ? drawMoves(this.#moves, fromMs, spanMs, x) : []),
      svg("g", { id: "chart-cursor" }),
      ...(newest?.hottest ? [] : [svg("text", { class: "axis", x: width / 2, y: HEIGHT / 2,
        "text-anchor": "middle" }, newest ? "No shard has an owner." : "No data yet.")]),
    );
    this.#drawTable(visible);
    this.x = x;
    this.#setCursor(this.#points.find((point) => point.ms === this.#cursor?.ms));
  }

  #drawLegend(newest) {
    for (const [name, loadTitle, description] of LINES) {
      const value = byId(`now-${name}`);
      const title = this.#isByCount ? COUNT_TITLES[name] : loadTitle;
      setVisible(value.parentElement, title !== undefined);
      value.parentElement.title = this.#isByCount ? "shards per executor" : description;
      setText(value.previousSibling, [title, name === "static_hash" && this.#hashScope].filter(Boolean).join(" "));
      setText(value, this.#isByCount ? formatTick(newest?.[name] ?? 0) : this.#unit.format(newest?.[name]));
    }
  }

  // The chart's text alternative.
  #drawTable(visible) {
    const body = byId("chart-rows");
    if (!byId("chart-table").open) return body.replaceChildren();
    const step = Math.max(1, Math.ceil(visible.length / 30));
    const rows = visible.filter((_, index) => (visible.length - 1 - index) % step === 0).reverse();
    const cells = ["hottest", "mean", "coldest", "best_possible"];
    renderList(body, rows,
      () => el("tr", {}, el("td"), ...cells.map(() => el("td", { class: "number" }))),
      (row, point) => {
        setText(row.cells[0], formatTime(new Date(point.ms)));
        cells.forEach((name, index) => setText(row.cells[index + 1], this.#unit.format(point[name])));
      }, (point) => point.ms);
  }

  #onPointer(event) {
    const box = this.#svg.getBoundingClientRect();
    const left = ((event.clientX - box.left) / box.width) * width;
    const ms = this.#nowMs - this.#visibleMs * (1 - (left - LEFT) / (width - LEFT - RIGHT));
    this.#setCursor(nearest(this.#points, ms));
  }

  #onKey(event) {
    const step = { ArrowLeft: -1, ArrowRight: 1, Home: -1e9, End: 1e9 }[event.key];
    if (event.key === "Escape") this.#setCursor(null);
    if (step === undefined || this.#points.length === 0) return;
    event.preventDefault();
    const fromMs = this.#nowMs - this.#visibleMs;
    const first = this.#points.findIndex((point) => point.ms >= fromMs);
    const index = this.#cursor === null ? this.#points.length - 1 : this.#points.indexOf(this.#cursor);
    const next = Math.max(Math.max(0, first), Math.min(this.#points.length - 1, index + step));
    this.#setCursor(this.#points[next]);
  }

  #setCursor(point) {
    this.#cursor = point ?? null;
    const group = byId("chart-cursor");
    if (!group) return;
    group.replaceChildren();
    if (!point || point.ms < this.#nowMs - this.#visibleMs) {
      setText(this.#readout, "Hover over the chart or use the arrow keys to read values.");
      return;
    }
    const left = this.x?.(point.ms) ?? 0;
    group.append(svg("line", { class: "cursor", x1: left, x2: left, y1: TOP, y2: HEIGHT - BOTTOM }));
    const values = this.#isByCount
      ? `${formatTick(point.coldest)} to ${formatTick(point.hottest)} shards each`
      : `hottest ${this.#unit.format(point.hottest)}, mean ${this.#unit.format(point.mean)}, ` +
        `coldest ${this.#unit.format(point.coldest)}, best possible ${this.#unit.format(point.best_possible)}`;
    setText(this.#readout, `${formatTime(new Date(point.ms))} — ${values}, ${formatCount(point.executors, "executor")}`);
  }
}

// Leave static hashing off the scale if it would flatten the other lines. The legend still shows
// it.
function axisMax(points, thresholds) {
  const top = Math.max(0, ...points.map((point) => point.hottest), thresholds.high ?? 0);
  const hashed = Math.max(0, ...points.map((point) => point.static_hash ?? 0));
  return (hashed <= 1.8 * top ? Math.max(top, hashed) : top) * 1.08 || 1;
}

function linePath(points, name, x, y, upper) {
  let drawn = "";
  let last = null;
  for (const point of points) {
    // The history updates this estimate less often than live points do. Mixing them would zigzag.
    if (name === "static_hash" && point.isLive) continue;
    const value = point[name];
    if (value === null || value === undefined || value > upper) {
      last = null;
      continue;
    }
    const isNew = last === null || point.ms - last > GAP_MS;
    drawn += `${isNew ? "M" : "L"}${x(point.ms).toFixed(1)} ${y(value).toFixed(1)}`;
    last = point.ms;
  }
  return drawn;
}

function drawGrid(upper, fromMs, spanMs, x, y, unit) {
  const step = [1, 2, 2.5, 5, 10].map((candidate) => candidate * 10 ** Math.floor(Math.log10(upper / 4)))
    .find((candidate) => upper / candidate <= 5);
  const lines = [];
  for (let value = 0; value <= upper; value += step) {
    lines.push(
      svg("line", { class: "grid", x1: LEFT, x2: width - RIGHT, y1: y(value), y2: y(value) }),
      svg("text", { class: "axis", x: LEFT - 8, y: y(value) + 4, "text-anchor": "end" }, unit.formatTick(value)),
    );
  }
  const tickMs = [1, 2, 5, 10, 15, 30, 60, 120, 240].map((minutes) => minutes * 60000)
    .find((candidate) => spanMs / candidate <= Math.max(3, width / 120));
  const zone = new Date(fromMs).getTimezoneOffset() * 60000;
  for (let ms = Math.ceil((fromMs - zone) / tickMs) * tickMs + zone; ms < fromMs + spanMs; ms += tickMs) {
    lines.push(svg("text", { class: "axis", x: x(ms), y: HEIGHT - 6, "text-anchor": "middle" },
      formatMinute(new Date(ms))));
  }
  return lines;
}

function drawThresholds({ high, low, quiet, startGap }, newest, x, y, fromMs, nowMs) {
  const drawn = [];
  const across = { x1: LEFT, x2: width - RIGHT };
  if (newest && startGap) {
    const [top, bottom] = [1 + startGap / 2, 1 - startGap / 2].map((factor) => y(newest.mean * factor));
    drawn.push(svg("rect", { class: "band", x: x(fromMs), y: top, width: x(nowMs) - x(fromMs),
      height: Math.max(0, bottom - top) }));
  }
  for (const [name, value] of [["high mark", high], ["quiet mark", quiet]]) {
    if (value === null || value === undefined) continue;
    drawn.push(svg("line", { class: "mark", ...across, y1: y(value), y2: y(value) }),
      svg("text", { class: "axis", x: LEFT + 6, y: y(value) - 5 }, name));
  }
  // Its label is below the line, because the two marks can be close together.
  if (low) {
    drawn.push(svg("line", { class: "mark low", ...across, y1: y(low), y2: y(low) }),
      svg("text", { class: "axis", x: LEFT + 6, y: y(low) + 14 }, "low mark"));
  }
  return drawn;
}

function drawCrash({ ms, executor, shards }, x) {
  const left = x(ms);
  return svg("g", { class: "crash" },
    svg("title", {}, `${formatTime(new Date(ms))}: ${executor} ended with ${formatCount(shards, "shard")}`),
    svg("line", { class: "crash-line", x1: left, x2: left, y1: TOP, y2: HEIGHT - BOTTOM }),
    svg("path", { d: `M${left - 6} ${TOP - 10}h12l-6 10z` }));
}

function describeCrashes(crashes) {
  if (crashes.length === 0) return "";
  const last = crashes.at(-1);
  return ` ${formatCount(crashes.length, "crash", "crashes")}, the last of ${last.executor} ` +
    `at ${formatTime(new Date(last.ms))}.`;
}

function drawMoves(moves, fromMs, spanMs, x) {
  const bucketCount = Math.floor((width - LEFT - RIGHT) / BAR_WIDTH);
  const buckets = new Map();
  for (const move of moves) {
    if (move.ms < fromMs) continue;
    const index = Math.floor(((move.ms - fromMs) / spanMs) * bucketCount);
    buckets.set(index, (buckets.get(index) ?? 0) + move.count);
  }
  const maxCount = Math.max(1, ...buckets.values());
  const bars = [...buckets].map(([index, number]) => {
    const height = 3 + (MOVES_HEIGHT - 10) * Math.sqrt(number / maxCount);
    return svg("rect", { class: "moves", x: x(fromMs + (index / bucketCount) * spanMs), width: BAR_WIDTH - 1,
      y: HEIGHT + MOVES_HEIGHT - height, height, rx: 1 });
  });
  return [
    svg("line", { class: "grid", x1: LEFT, x2: width - RIGHT, y1: HEIGHT + MOVES_HEIGHT, y2: HEIGHT + MOVES_HEIGHT }),
    svg("text", { class: "axis", x: LEFT - 8, y: HEIGHT + MOVES_HEIGHT, "text-anchor": "end" }, "moves"),
    ...bars,
  ];
}

function drawUnknownMoves(right, title) {
  const label = svg("text", { class: "axis", x: (LEFT + right) / 2, y: HEIGHT + MOVES_HEIGHT - 11,
    "text-anchor": "middle" }, "unknown");
  return svg("g", { class: "unknown-moves" },
    svg("title", {}, title),
    svg("rect", { x: LEFT, y: HEIGHT + 7, width: right - LEFT, height: MOVES_HEIGHT - 7 }),
    right - LEFT >= LABEL_WIDTH ? label : null);
}

function nearest(points, ms) {
  let closest = null;
  for (const point of points) {
    if (closest === null || Math.abs(point.ms - ms) < Math.abs(closest.ms - ms)) closest = point;
  }
  return closest;
}

function describe(points, moves, fromMs, { format }) {
  const first = points[0];
  const last = points.at(-1);
  if (!last) return "No data yet.";
  const moveCount = moves.filter((move) => move.ms >= fromMs).reduce((sum, move) => sum + move.count, 0);
  return `From ${formatTime(new Date(first.ms))} to ${formatTime(new Date(last.ms))} the hottest executor went ` +
    `from ${format(first.hottest)} to ${format(last.hottest)}, ` +
    `the mean from ${format(first.mean)} to ${format(last.mean)} and ` +
    `the coldest from ${format(first.coldest)} to ${format(last.coldest)}, ` +
    `with ${formatCount(moveCount, "move")}.`;
}
