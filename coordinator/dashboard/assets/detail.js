// What the dialog says about a shard, an executor or a job.

import { el, link, withCode } from "./dom.js";
import { describeElsewhere } from "./drains.js";
import { formatRoute, formatWhy } from "./events.js";
import {
  formatCount, formatDuration, formatEventWord, formatHold, formatInteger, formatNumber, formatPlacedWork,
  formatTime, formatUse, formatWork, humanize, unitFor,
} from "./format.js";
import { renderJobStates } from "./jobs.js";
import { describeRequests, formatFailed, formatLatency, formatWait } from "./requests.js";

const HEAVIEST_SHOWN = 10;
const WORST_SHOWN = 5;
const TIE_SHARE = 0.15;

function renderFields(pairs) {
  const present = pairs.filter(([, value]) => value !== null && value !== undefined && value !== "");
  return el("dl", { class: "facts" },
    ...present.flatMap(([name, value]) => [el("dt", { "data-key": name }, name), el("dd", { "data-key": name }, String(value))]));
}

export function renderJob({ shards, total }, { open, nowMs }) {
  const part = total > shards.length ? `${formatInteger(shards.length)} of ` : "";
  return [el("p", {}, `${part}${formatCount(total, "shard")}, worst first.`), renderJobStates("shard", shards, open, nowMs)];
}

export function renderShard(shard, { pool, open, nowMs }) {
  return [
    shard.why_here ? el("p", {}, ...withCode(`Why here: ${shard.why_here}.`)) : null,
    shard.why_no_move ? el("p", {}, ...withCode(`Balancing: ${shard.why_no_move}.`)) : null,
    renderFields([
      ["Owner", shard.executor ?? "none"],
      ["Host", shard.host],
      ["Pool", pool],
      ["State", humanize(shard.state)],
      ["Health", shard.health],
      ["Oldest job", shard.oldest_job_s ? formatDuration(shard.oldest_job_s) : null],
      ["Failures in a row", shard.failures || null],
      ["Has run since then for", shard.running_s ? formatDuration(shard.running_s) : null],
      ["Last error", shard.last_error &&
        `${shard.last_error.error} (on ${shard.last_error.executor} at ${formatTime(new Date(shard.last_error.at))})`],
      ...(shard.executor_requests ? shardRequestFields(shard) : []),
      ["Next owner", shard.next],
      ["Waiting for", shard.waiting && formatWork(shard.waiting)],
      ["Mean load", shard.load === null ? "not measured" : formatNumber(shard.load)],
      ["Memory", shard.memory && formatInteger(shard.memory)],
      ["Epoch", shard.epoch],
      ["Pinned to", shard.pinned],
      ["Parked", shard.parked],
      ["Parked by", shard.parked_by],
      ["Parked until", shard.parked_until && formatTime(new Date(shard.parked_until))],
      ["Cooldown left", shard.cooldown_left_s ? formatDuration(shard.cooldown_left_s) : null],
      ["Since", shard.since && formatTime(new Date(shard.since))],
      ["Previous owner", shard.previous],
    ]),
    shard.jobs ? el("section", { "data-key": "jobs" }, el("h3", {}, "Scheduled jobs"), renderJobStates("job", shard.jobs, open, nowMs)) : null,
    shard.why_not_there?.length
      ? renderSection("Why not on other executors",
        shard.why_not_there.map((other) => `${other.executor}: ${other.why}`))
      : null,
    shard.history?.length ? renderSection("History", shard.history.map(describeEvent)) : null,
  ].filter(Boolean);
}

export function renderExecutor(executor, { pool, placement, drainList, open }) {
  const drain = drainList.drains.find(({ id }) => id === executor.drain);
  const elsewhere = [`host/${executor.host}`, `zone/${executor.zone}`]
    .filter((target) => drainList.drains.some((one) => one.target === target))
    .map((target) => describeElsewhere(drainList, target)).find(Boolean);
  const column = placement?.executors.find((one) => one.executor === executor.executor);
  const load = executor.owned_load;
  const { format } = unitFor(placement !== null, placement?.high_mark);
  const process = executor.process ?? {};
  return [
    renderFields([
      ["Status", executor.status + (executor.leaving ? ", leaving" : "") + (executor.evicted ? ", evicted" : "") +
        (executor.cut_off ? `, cut off: ${executor.cordon?.reason ?? "it gets no shards"}` : "")],
      ["Health check", executor.health_error && `fails: ${executor.health_error}`],
      ["Problem", executor.problem],
      ["Host", executor.host],
      ["Zone", executor.zone],
      ["Pool", pool],
      ["Address", executor.address],
      ["Version", executor.version],
      ["Recent utilisation", executor.recent_utilisation == null ? null : format(executor.recent_utilisation)],
      ["Mean utilisation", executor.utilisation === null ? null : format(load / executor.capacity)],
      ["Recent load", executor.recent_load == null ? null : formatNumber(executor.recent_load)],
      ["Mean load", executor.load === null ? "unknown"
        : executor.utilisation === null ? formatNumber(load)
        : `${formatNumber(load)} of ${formatNumber(executor.capacity)}`],
      ["Shards", formatCount(executor.shards, "shard") +
        (executor.failing ? `, ${executor.failing} failing` : "") +
        (executor.starting ? `, ${executor.starting} starting` : "") +
        (executor.releasing ? `, ${executor.releasing} being released` : "") +
        (column?.strays ? `, ${column.strays} running but not owned` : "")],
      ["Shard ceiling", executor.max_shards && formatInteger(executor.max_shards)],
      ["Memory", executor.memory || executor.max_memory ? formatUse(executor.memory, executor.max_memory) : null],
      ["Heartbeat", executor.heartbeat_age_s === null ? null : `${formatDuration(executor.heartbeat_age_s)} ago`],
      ["CPU cores", process.cpu_cores === undefined ? null : formatNumber(process.cpu_cores)],
      ["Event loop lag", process.event_loop_lag_s == null ? null : formatDuration(process.event_loop_lag_s)],
      ["Backlog", process.backlog === undefined ? null : formatNumber(process.backlog)],
      ...(executor.requests ? executorRequestFields("Served requests", executor.requests) : []),
      ...(executor.traffic ? trafficFields(executor.traffic) : []),
      ["Joined", formatTime(new Date(executor.joined_at))],
      ["Restarts in 24 h", executor.restarts
        ? `${formatInteger(executor.restarts)}, the last at ${formatTime(new Date(executor.restarted_at))}` : null],
      ["Drain", drain ? describeOrder(drain) : executor.drain],
      ["Cordon", executor.cordon && !executor.cut_off ? describeOrder(executor.cordon) : null],
    ]),
    elsewhere && el("p", { class: "elsewhere" }, elsewhere),
    executor.waiting?.length ? renderSection("Waiting for", executor.waiting.map(formatPlacedWork)) : null,
    ...renderWorst(executor.requests?.shards ?? [], open),
    column?.cells.length > 0 && renderHeaviest(column, open),
  ].filter(Boolean);
}

function renderWorst(shards, open) {
  return [["Most failing shards", "errors"], ["Slowest shards", "mean_s"]].map(([title, figure]) => {
    const worst = worstFirst(shards.filter((shard) => shard[figure]), figure);
    const items = worst.slice(0, WORST_SHOWN).map((shard) => el("li", { "data-key": shard.key }, link("shard", open, shard.key), " ",
      el("span", { class: "quiet" }, figure === "errors" ? `${formatFailed(shard)}: ${shard.last_error}` : formatWait(shard))));
    return items.length > 0 && el("section", { "data-key": title },
      el("h3", {}, title, " ", el("small", {}, worst.length > items.length ? `the worst ${items.length}` : "")), el("ul", {}, ...items));
  });
}

// The shards near the median are in the order of their keys, or they would change places at each refresh.
function worstFirst(shards, figure) {
  const median = shards.map((shard) => shard[figure]).sort((a, b) => a - b)[shards.length >> 1];
  const rank = (shard) => (Math.abs(shard[figure] / median - 1) < TIE_SHARE ? median : shard[figure]);
  return shards.sort((a, b) => rank(b) - rank(a) || (a.key < b.key ? -1 : 1));
}

function renderHeaviest({ cells, shards, load: total }, open) {
  const shown = cells.slice(0, HEAVIEST_SHOWN);
  const items = shown.map(([key, load, hold]) => {
    const notes = [total > 0 && hold !== "unmeasured" && `load ${formatNumber(load)}`, formatHold(hold)].filter(Boolean);
    return el("li", { "data-key": key }, link("shard", open, key), " ", el("span", { class: "quiet" }, notes.join(", ")));
  });
  return el("section", { id: "detail-heaviest" },
    el("h3", {}, total > 0 ? "Heaviest shards" : "Shards", " ",
      el("small", {}, `${formatInteger(shown.length)} of ${formatInteger(shards)}`)),
    el("ul", {}, ...items));
}

function describeEvent(event) {
  const what = `${formatTime(new Date(event.at))} ${formatEventWord(event.kind)}`;
  return [what, formatRoute(event), formatWhy(event)].filter(Boolean).join(" · ");
}

function describeOrder({ target, by, reason }) {
  return `of ${target.replace("/", " ")}, by ${by || "unknown"}${reason && `: ${reason}`}`;
}

function shardRequestFields({ requests, executor_requests: ofExecutor }) {
  return [
    ["Requests", requests ? describeRequests(requests) : "not among its executor's slowest or most failing shards"],
    ["Last request error", requests?.last_error],
    ...executorRequestFields("Its executor's requests", ofExecutor),
  ];
}

function executorRequestFields(name, requests) {
  const median = requests.median_shard_s;
  return [[name, describeRequests(requests)], ["Median shard's latency", median === null ? null : formatLatency(median)]];
}

function trafficFields(traffic) {
  const errors = Object.entries(traffic.errors).filter(([, count]) => count > 0);
  return [
    ["Cannot reach", traffic.cannot_reach.join(", ")],
    ["Unreachable from", traffic.unreachable_from.join(", ")],
    ["Requests", `${formatInteger(traffic.local)} local, ${formatInteger(traffic.forwarded)} forwarded`],
    ["Errors", errors.map(([cause, count]) => `${formatInteger(count)} ${humanize(cause)}`).join(", ") || "none"],
    ["Waited for shards", formatDuration(traffic.wait_s)],
    ["Keys in memory", formatInteger(traffic.keys)],
    ["Oldest unsaved change", traffic.unsaved_s ? formatDuration(traffic.unsaved_s) : "none"],
  ];
}

function renderSection(title, lines) {
  return el("section", { "data-key": title }, el("h3", {}, title),
    el("ul", {}, ...lines.map((line) => el("li", { "data-key": line }, line))));
}
