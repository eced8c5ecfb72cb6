// The tiles and the holds at the top of the page.

import { adaptCommands } from "./commands.js";
import { byId, el, renderList, setText, setTextWithCode, setVisible } from "./dom.js";
import { findLastMove } from "./events.js";
import { formatAge, formatCount, formatEventWord, formatInteger, formatNumber, formatPercent, humanize } from "./format.js";
import { formatLatency } from "./requests.js";
import { displayStatus } from "./tables.js";

const NOTABLE_ERROR_RATIO = 0.01;

function clearTiles(...names) {
  for (const name of names) {
    setText(byId(`tile-${name}`), "–");
    setText(byId(`tile-${name}-more`), "");
  }
}

export function showLeader(cluster, isCurrent, api) {
  if (!cluster) return clearTiles("leader");
  const reachable = cluster.nodes.filter((node) => node.is_reachable && !api.isLost(node.api)).length;
  setText(byId("tile-leader"), isCurrent ? cluster.leader ?? "no leader" : "unknown");
  setText(byId("tile-leader-more"),
    isCurrent ? `term ${cluster.term}, ${reachable} of ${cluster.nodes.length} nodes reachable` : "no current status");
}

function showRequestsTile(placement) {
  const requests = placement?.all_requests;
  setVisible(byId("tile-requests-box"), Boolean(requests));
  if (!requests) return;
  const { per_s: rate, errors, error_ratio: ratio, mean_s: meanS, running } = requests;
  const streams = placement.executors.reduce((sum, executor) => sum + (executor.requests?.streams ?? 0), 0);
  setText(byId("tile-requests"), `${formatNumber(rate)}/s`);
  setText(byId("tile-requests-more"), [
    errors ? `${ratio < 0.001 ? "under 0.1 %" : formatPercent(ratio)} fail` : "no errors",
    meanS !== null && `mean ${formatLatency(meanS)}`,
    running && `${formatInteger(running)} running for over 1 s`,
    streams && formatCount(streams, "open stream"),
  ].filter(Boolean).join(", "));
  byId("tile-requests-more").classList.toggle("bad", ratio >= NOTABLE_ERROR_RATIO);
}

export function showTiles(placement) {
  showRequestsTile(placement);
  if (!placement) {
    clearTiles("executors", "shards", "spread", "balancer");
    setText(byId("map-moves"), "");
    return;
  }
  const all = placement.executors;
  const statusCounts = new Map();
  for (const status of all.map(displayStatus)) statusCounts.set(status, (statusCounts.get(status) ?? 0) + 1);
  setText(byId("tile-executors"), formatInteger(all.length));
  setText(byId("tile-executors-more"), all.length === 0 ? "none is running"
    : [...statusCounts].map(([name, number]) => `${formatInteger(number)} ${humanize(name)}`).join(", "));
  byId("tile-executors-more").classList.toggle("bad", all.some((executor) => executor.request_fault));
  setText(byId("tile-shards"), formatInteger(placement.shards));
  const waiting = placement.pools.reduce((sum, pool) => sum + pool.waiting, 0);
  setText(byId("tile-shards-more"), [
    `${formatInteger(placement.vacant)} unassigned${waiting ? ` (${formatInteger(waiting)} without room)` : ""}`,
    placement.failing ? `${formatInteger(placement.failing)} failing` : "",
    placement.starting ? `${formatInteger(placement.starting)} starting` : "",
    placement.in_flight ? `${formatInteger(placement.in_flight)} moving` : "",
    placement.parked ? `${formatInteger(placement.parked)} parked` : "",
    placement.pinned ? `${formatInteger(placement.pinned)} pinned` : "",
    placement.asleep ? `${formatInteger(placement.asleep)} more asleep` : "",
  ].filter(Boolean).join(", "));
  byId("tile-shards-more").classList.toggle("bad", placement.vacant > 0 || placement.failing > 0);
  setText(byId("tile-spread"), formatPercent(placement.spread));
  setText(byId("tile-spread-more"),
    placement.isByCount ? "of shard counts" : `best possible ${formatPercent(placement.best_possible)}`);
  const held = placement.skipped ?? placement.blocked;
  const isWaiting = placement.skipped && placement.skipped !== "listening"; // that pauses only fine tuning
  const label = placement.mode === "on" && isWaiting ? "waiting" : humanize(placement.mode);
  setText(byId("tile-balancer"), placement.pause ? "paused" : placement.blocked ? "blocked" : label);
  const why = placement.pause
    ? `by ${placement.pause.by || "unknown"}${placement.pause.reason ? `: ${placement.pause.reason}` : ""}`
    : placement.holds?.length ? "see Holds below"
      : placement.skipped_why ?? placement.blocked_why ?? "no holds";
  setText(byId("tile-balancer-more"), why);
  byId("tile-balancer-more").classList.toggle("bad", Boolean(placement.blocked) && held !== "off");
  const moves = Object.entries(placement.moves).map(([cause, number]) => `${formatInteger(number)} ${humanize(cause)}`);
  setText(byId("map-moves"), moves.length ? `Automatic moves begun since the last election: ${moves.join(", ")}.` : "");
}

export function showHolds(holds, endpoint) {
  setVisible(byId("holds-card"), holds.length > 0);
  renderList(byId("holds"), holds, () => el("li", {}, el("span"), " ", el("span")), (item, hold) => {
    setText(item.firstChild, hold.message);
    setTextWithCode(item.lastChild, adaptCommands(hold.remedy, endpoint));
    item.classList.toggle("bad", hold.needs_attention);
  }, (hold) => `${hold.kind} ${hold.reason}`);
}

/** `nowMs` is the time by the cluster's clock. */
export function showLastMove(log, nowMs) {
  if (!log?.cursor) return clearTiles("move");
  const last = findLastMove(log.events);
  setText(byId("tile-move"), last ? formatAge(Math.max(0, (nowMs - Date.parse(last.at)) / 1000)) : "–");
  setText(byId("tile-move-more"), last ? describeMove(last) : "none recorded");
}

function describeMove({ kind, shard, executor, target, count }) {
  if (shard) return `${shard}: ${executor ?? "unassigned"} → ${target ?? "unassigned"}`;
  const cause = kind.startsWith("handoff_") ? "" : `: ${formatEventWord(kind)}`;
  return `${formatCount(count, "shard")}${executor ? ` from ${executor}` : ""}${cause}`;
}
