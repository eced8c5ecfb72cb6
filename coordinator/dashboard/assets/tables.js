// Renders API responses as tables: executors, events, plan and capacity.

import { REMOVALS, formatRoute, formatWhy, isOperatorAction } from "./events.js";
import {
  fleetUnit, formatCount, formatDuration, formatEventWord, formatInteger, formatNumber, formatPercent,
  formatTime, formatUse, hottestFirst, humanize, unitFor,
} from "./format.js";
import { blankRow, byId, el, link, renderList, setText, setVisible, setWidth } from "./dom.js";
import { describeScope } from "./owners.js";
import { hasPools } from "./pools.js";
import { showFigures } from "./requests.js";

const PAGE_SIZE = 25;
const EVENTS_SHOWN = 40;
const EVENTS_ADDED = 200;

/** An executor's most serious health problem, or else its status. */
export function displayStatus(executor) {
  if (executor.health_error && !executor.silent) return "unhealthy";
  const problem = ["silent", "cut_off", "backed_off"].find((flag) => executor[flag]);
  if (problem) return problem;
  if (executor.saturated) return "no_time_left";
  if (executor.status !== "active") return executor.status;
  if (2 * executor.failing > executor.shards) return "failing";
  if (executor.request_fault) return executor.request_fault;
  return executor.shards > 0 && executor.starting >= executor.shards ? "starting" : "active";
}

export class ExecutorsTable {
  #rows = null; // until a placement arrives
  #page = 0;
  #open;

  constructor(open) {
    this.#open = open;
    byId("executors-filter").addEventListener("input", () => this.#changePage(-this.#page));
    byId("executors-previous").addEventListener("click", () => this.#changePage(-1));
    byId("executors-next").addEventListener("click", () => this.#changePage(1));
  }

  show(placement) {
    if (!placement) {
      this.#rows = null;
      this.#draw();
      return;
    }
    this.#rows = hottestFirst(placement);
    this.highMark = placement.high_mark ?? 1;
    const hasCapacity = placement.executors.some((executor) => executor.has_capacity);
    setText(byId("executors-recent"), hasCapacity ? "Recent utilisation" : "Recent load");
    this.hasPools = hasPools(placement);
    this.hasMemory = placement.executors.some((executor) => executor.max_memory);
    this.hasTraffic = placement.executors.some((executor) => executor.traffic);
    for (const heading of document.querySelectorAll("[data-traffic]")) setVisible(heading, this.hasTraffic);
    this.hasRequests = placement.executors.some((executor) => executor.requests);
    for (const heading of document.querySelectorAll("[data-requests]")) setVisible(heading, this.hasRequests);
    this.hasUnsavedHold = placement.holds?.some((hold) => hold.kind === "unsaved") ?? false;
    this.hasRestarts = placement.executors.some((executor) => executor.restarts);
    setVisible(byId("executors-restarts"), this.hasRestarts);
    setVisible(byId("executors-pool"), this.hasPools);
    setVisible(byId("executors-memory"), this.hasMemory);
    byId("executors-filter").placeholder = `name, ${this.hasPools ? "pool" : "host"} or status`;
    this.#draw();
  }

  #changePage(step) {
    this.#page += step;
    this.#draw();
  }

  #draw() {
    const filter = byId("executors-filter").value.trim().toLowerCase();
    const matches = (this.#rows ?? []).filter((row) =>
      [row.executor, row.host, row.status, humanize(displayStatus(row)), this.hasPools ? row.pool : ""]
        .join("\n").toLowerCase().includes(filter));
    const pages = Math.max(1, Math.ceil(matches.length / PAGE_SIZE));
    this.#page = Math.max(0, Math.min(this.#page, pages - 1));
    const shown = matches.slice(this.#page * PAGE_SIZE, (this.#page + 1) * PAGE_SIZE);
    renderList(byId("executors"), shown, () => this.#createRow(), (row, executor) => this.#updateRow(row, executor),
      (executor) => executor.executor);
    setVisible(byId("executors-pages"), matches.length > PAGE_SIZE);
    setText(byId("executors-range"),
      `${this.#page * PAGE_SIZE + 1} to ${this.#page * PAGE_SIZE + shown.length} of ${formatInteger(matches.length)}`);
    byId("executors-previous").disabled = this.#page === 0;
    byId("executors-next").disabled = this.#page === pages - 1;
    setVisible(byId("executors-none"), this.#rows !== null && matches.length === 0);
    setText(byId("executors-none"), this.#rows?.length ? "No executor matches the filter." : "No executor is running.");
  }

  #createRow() {
    const row = blankRow("name", "", "", "", "meter recent", "meter mean", ...Array(14).fill("number"));
    row.cells[0].append(link("executor", this.#open));
    row.cells[3].append(el("span", { class: "badge" }));
    for (const cell of [...row.cells].slice(4, 7)) cell.toggleAttribute("data-loads");
    for (const cell of row.querySelectorAll(".meter")) {
      cell.append(el("span", { class: "bar", "aria-hidden": "true" }, el("span")), el("span"));
    }
    return row;
  }

  #updateRow(row, executor) {
    row.dataset.executor = executor.executor;
    const [name, host, pool, status, recent, mean, load, shards, memory, heartbeat, restarts, ...rest] = row.cells;
    const [traffic, requests] = [rest.slice(0, 5), rest.slice(5)];
    setText(name.firstChild, executor.executor);
    setText(host, executor.host || "–");
    setVisible(pool, this.hasPools);
    setText(pool, executor.pool);
    const badge = status.firstChild;
    const state = displayStatus(executor);
    setText(badge, humanize(state));
    badge.className = `badge ${state}`;
    badge.title = executor.health_error ?? "";
    showMeter(recent, executor.recent_utilisation ?? null, executor.has_capacity, this.highMark);
    showMeter(mean, executor.has_capacity ? executor.utilisation : null, executor.has_capacity, this.highMark);
    setText(load, formatNumber(executor.load));
    showShards(shards, executor);
    setVisible(memory, this.hasMemory);
    showUse(memory, executor.memory, executor.max_memory);
    setText(heartbeat, formatDuration(executor.heartbeat_age_s));
    setVisible(restarts, this.hasRestarts);
    setText(restarts, formatInteger(executor.restarts));
    restarts.classList.toggle("bad", executor.restarts > 0);
    for (const cell of traffic) setVisible(cell, this.hasTraffic);
    showTraffic(traffic, executor.traffic, this.hasUnsavedHold);
    for (const cell of requests) setVisible(cell, this.hasRequests);
    showFigures(requests, executor.requests);
  }
}

// A full bar is the capacity. A high mark above 1 is in units of load and stands in for it.
function showMeter(cell, utilisation, hasCapacity, highMark) {
  const [bar, value] = cell.children;
  setVisible(bar, hasCapacity && utilisation !== null);
  setWidth(bar.firstChild, utilisation / Math.max(1, highMark));
  cell.classList.toggle("bad", hasCapacity && utilisation > highMark);
  setText(value, unitFor(hasCapacity, highMark).format(utilisation));
}

function showTraffic([local, forwarded, errors, keys, unsaved], traffic, hasUnsavedHold) {
  setText(local, formatNumber(traffic?.local_per_s));
  setText(forwarded, formatNumber(traffic?.forwarded_per_s));
  setText(errors, formatNumber(traffic?.errors_per_s));
  errors.classList.toggle("bad", traffic?.errors_per_s > 0);
  setText(keys, traffic ? formatInteger(traffic.keys) : "–");
  setText(unsaved, formatDuration(traffic?.unsaved_s || null));
  unsaved.classList.toggle("bad", hasUnsavedHold && traffic?.unsaved_s > 0);
}

function showShards(cell, { shards, max_shards: ceiling, failing, starting, outgoing, incoming, strays }) {
  const notes = [
    [failing, "failing"], [starting, "starting"], [outgoing, "leaving"], [incoming, "arriving"], [strays, "running but not owned"],
  ].filter(([count]) => count).map(([count, what]) => `${formatInteger(count)} ${what}`).join(", ");
  setText(cell, formatUse(shards, ceiling) + (notes && ` (${notes})`));
  cell.classList.toggle("bad", failing > 0 || strays > 0 || shards > (ceiling ?? Infinity));
}

function showUse(cell, used, ceiling) {
  setText(cell, formatUse(used, ceiling));
  cell.classList.toggle("bad", used > (ceiling ?? Infinity));
}

export class EventsTable {
  #open;
  #log;
  #limit = EVENTS_SHOWN;

  constructor(open, loadOlder) {
    this.#open = open;
    byId("events-kind").addEventListener("change", () => this.show(this.#log));
    byId("events-older").addEventListener("click", () => {
      this.#limit += EVENTS_ADDED;
      this.show(this.#log);
      if (byId("events").rows.length < this.#limit) loadOlder();
    });
  }

  show(log) {
    if (log !== this.#log) [this.#log, this.#limit] = [log, EVENTS_SHOWN];
    const all = (log?.events ?? []).filter(EVENT_FILTERS[byId("events-kind").value]);
    const matches = all.slice(-this.#limit).reverse();
    setVisible(byId("events-older"), all.length > matches.length || Boolean(log?.olderBefore));
    renderList(byId("events"), matches, () => this.#createRow(), (row, event) => this.#updateRow(row, event),
      (event) => event.id);
    setVisible(byId("events-none"), matches.length === 0 && Boolean(log?.cursor));
  }

  #createRow() {
    const row = blankRow("time", "", "", "route", "why");
    row.cells[2].append(link("shard", this.#open));
    return row;
  }

  #updateRow(row, event) {
    setText(row.cells[0], formatTime(new Date(event.at)));
    setText(row.cells[1], formatEventWord(event.kind));
    setVisible(row.cells[2].firstChild, event.shard !== null);
    setText(row.cells[2].firstChild, event.shard ?? "");
    setText(row.cells[3], formatRoute(event));
    const shardCount = event.count > 1 ? `${formatCount(event.count, "shard")}` : "";
    setText(row.cells[4], [shardCount, formatWhy(event)].filter(Boolean).join(" · "));
  }
}

const EVENT_FILTERS = {
  all: () => true,
  moves: (event) => MOVES.has(event.kind) || (REMOVALS.has(event.kind) && event.count > 0),
  actions: isOperatorAction,
  other: (event) => !MOVES.has(event.kind),
};
const MOVES = new Set(
  ["shards_placed", "handoff_started", "handoff_finished", "handoff_aborted", "handoff_overdue", "move_ordered"]);

// Empty the card of a calculation, and say why.
function showAbsence(topic, text) {
  setText(byId(`${topic}-text`), text);
  setVisible(byId(`${topic}-table`), false);
  byId(topic).replaceChildren();
}

export function showPlan(plan, placement, absence) {
  if (!plan) return showAbsence("plan", absence);
  const format = plan.by === "count" ? formatNumber : fleetUnit(placement).format;
  const effect = plan.moves === 0 ? "" :
    ` The ${plan.by === "count" ? "highest shard count" : "hottest executor"} would go ` +
    `from ${format(plan.before.hottest)} to ${format(plan.after.hottest)}, ` +
    `the spread from ${formatPercent(plan.before.spread)} to ${formatPercent(plan.after.spread)}.`;
  setText(byId("plan-text"),
    `Preview: ${formatCount(plan.moves, "move")}. Planning stops because ${plan.stopped_why}.${effect}` +
    `${plan.blocked_why ? ` Blocked: ${plan.blocked_why}.` : ""}`);
  renderList(byId("plan"), plan.moved.slice(0, 10), () => blankRow("name", "name", "number", "why"), (row, move) => {
    setText(row.cells[0], move.key);
    setText(row.cells[1], `${move.source} → ${move.target}`);
    setText(row.cells[2], plan.by === "count" ? "–" : formatNumber(move.load));
    setText(row.cells[3], move.why);
  }, (move) => move.key);
  setVisible(byId("plan-table"), plan.moved.length > 0);
}

export class CapacityCard {
  #report = null;
  #scope = "";

  // A report is older than the placement. Its label follows that only while both count the same executors.
  show(report, placement, absence) {
    if (report !== this.#report) [this.#report, this.#scope] = [report, ""];
    const openCount = placement?.executors.filter((executor) => executor.may_receive).length;
    if (report && report.executors === openCount) this.#scope = describeScope(placement);
    setText(byId("capacity-scope"), this.#scope);
    showCapacity(report, placement, absence);
  }
}

function showCapacity(report, placement, absence) {
  if (!report) return showAbsence("capacity", absence);
  const hasLimits = placement?.pools.length > 0;
  const { format } = unitFor(report.has_capacity, report.high_mark);
  const caveat = report.lower_bound
    ? ` Real demand is higher, because no time is left on ${report.saturated.join(", ")}.` : "";
  const capacity = report.has_capacity ? `, capacity ${formatNumber(report.capacity)}` : "; no capacity is declared";
  const demand = report.demand > 0 ? `Demand ${formatNumber(report.demand)}${capacity}.` : "No load is reported.";
  setText(byId("capacity-text"),
    `${demand} ${describeNeed(report, hasLimits, format)}${caveat}${describeZoneLoss(report.zone_loss, format)}`);
  const hasWaiting = report.table.some((line) => line.unplaced > 0);
  setVisible(byId("capacity-table"), report.demand > 0 || hasWaiting);
  setVisible(byId("capacity-waiting"), hasWaiting);
  renderList(byId("capacity"), report.table, () => blankRow(...Array(7).fill("number")),
    (row, line) => {
      row.className = line.executors === report.executors ? "here" : "";
      const cells = [formatInteger(line.executors), format(line.mean), format(line.best_possible),
        format(line.planned), format(line.static_hash), formatInteger(line.moves),
        formatInteger(line.unplaced)];
      setVisible(row.lastChild, hasWaiting);
      cells.forEach((text, index) => setText(row.cells[index], text));
    });
}

function describeNeed(report, hasLimits, format) {
  const mark = `the high mark of ${format(report.high_mark)}`;
  if (report.needed === null) {
    return report.high_mark === null
      ? `${report.demand > 0 ? "Set" : "Report loads and set"} balancer.high_mark to see how many executors are needed.`
      : `No number of executors stays within ${mark}: see the heaviest shards.`;
  }
  const limits = [report.high_mark !== null && mark, hasLimits && "the pools and ceilings"].filter(Boolean);
  return `Staying within ${limits.join(" and ")} takes ` +
    `${formatCount(report.needed, "executor")} (now ${report.executors}).`;
}

function describeZoneLoss(loss, format) {
  if (!loss) return "";
  const outcome = loss.survives ? "every shard would still run"
    : loss.unplaced > 0 ? `${formatCount(loss.unplaced, "shard")} would wait`
      : `the hottest executor would reach ${format(loss.hottest)}, above ${format(loss.mark)}`;
  return ` Without the largest zone, ${loss.zone}, ${outcome}.`;
}
