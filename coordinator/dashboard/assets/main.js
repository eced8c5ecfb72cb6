// Entry point. Connects the data feed to the views, and shows connection status and data age.

import { readAddress, writeAddress } from "./address.js";
import { Api, ApiError, PAGE_URL, UnreachableError } from "./api.js";
import { Chart } from "./chart.js";
import { asCounts, hasLoads } from "./counts.js";
import { Detail } from "./detail.js";
import { byId, el, renderList, setText, setTextWithCode, setVisible } from "./dom.js";
import { showFailing } from "./failing.js";
import { Feed, isCutOff } from "./feed.js";
import {
  fleetUnit, formatAge, formatCount, formatDuration, formatInteger, formatPercent, humanize,
} from "./format.js";
import { HeaviestTable } from "./heaviest.js";
import { showJobs } from "./jobs.js";
import { PlacementMap } from "./map.js";
import { faultsOf, showNodes } from "./nodes.js";
import { showPools } from "./pools.js";
import {
  EventsTable, ExecutorsTable, displayStatus, showCapacity, showDrains, showPlan,
} from "./tables.js";

const POINTS_KEPT = 4000; // 12 h at one per minute, 1 h at one per 5 s, and live points
const MOVES = new Set(["handoff_started", "shards_placed"]);
const HISTORY_MS = 13 * 3600000;
const REPORT_KEPT_MS = 60000; // behind a load balancer, a node responds only now and then

const state = {
  points: new Map(), counts: new Map(), crashes: [], log: null, placement: null, cluster: null, reports: new Map(),
  updatedAt: 0, leaderContactAt: 0, error: null, namespace: null,
};

const api = new Api(login);
const detail = new Detail(api, () => namespace(), () => state.placement);
const open = (kind, name) => detail.open(kind, name);
const chart = new Chart();
const map = new PlacementMap(open);
const executors = new ExecutorsTable(open);
const heaviest = new HeaviestTable(open);
const events = new EventsTable(open, () => feed.loadOlderEvents());

const handlers = {
  cluster(cluster) {
    state.cluster = cluster;
    if (cluster.leader !== null) state.leaderContactAt = Date.now() - (cluster.leader_contact_age_s ?? 0) * 1000;
    state.error = null;
    recordReport(cluster.node, cluster);
  },
  peer: ({ node, report }) => recordReport(node, report),
  namespaces: showNamespaces,
  placement(placement) {
    const drawn = hasLoads(placement) ? placement : asCounts(placement);
    byId("fleet").classList.toggle("by-count", Boolean(drawn.isByCount));
    const isFirst = state.placement === null;
    state.placement = drawn;
    if (isFirst) detail.refresh();
    state.updatedAt = Date.now();
    state.error = null;
    addPoints(shownSeries(), [{ ...drawn, isLive: true, best_possible: drawn.best_possible_hottest,
      static_hash: drawn.static_hash_hottest, executors: drawn.executors.length }]);
    map.show(drawn);
    executors.show(drawn);
    heaviest.show(placement);
    showTiles(drawn);
    showHolds(placement.holds ?? []);
    showFailing(placement, open);
    showPools(placement.pools, open);
    showStatus();
    drawChart();
  },
  series({ points, shard_counts: counts = [], crashes = [] }) {
    state.crashes = crashes.map((crash) => ({ ...crash, ms: Date.parse(crash.at) }));
    addPoints(state.points, points);
    addPoints(state.counts, counts);
    drawChart();
  },
  events(log) {
    state.log = log;
    events.show(log);
    showLastMove();
    drawChart();
  },
  drains: showDrains,
  jobs: (jobs) => showJobs(jobs, open),
  plan: (plan) => showPlan(plan, state.placement),
  capacity: (report) => showCapacity(report, state.placement?.pools.length > 0),
  "plan-error": (error) => setText(byId("plan-text"), error.message),
  "capacity-error": (error) => setText(byId("capacity-text"), error.message),
  large(shards) {
    const text = `Not updated automatically for ${formatInteger(shards)} shards. Click Calculate.`;
    if (byId("plan").children.length === 0) setText(byId("plan-text"), text);
    if (byId("capacity").children.length === 0) setText(byId("capacity-text"), text);
  },
  error(error) {
    state.error = error;
    showStatus();
  },
};

const feed = new Feed(api, (topic, value) => handlers[topic](value));
api.onSwitch = () => feed.scheduleRefresh();

// Namespace selection

function namespace() {
  return readAddress().namespace;
}

function showNamespaces(namespaces) {
  const names = namespaces.map((item) => item.namespace);
  const select = byId("namespace");
  if (select.dataset.names !== names.join("\n")) {
    select.dataset.names = names.join("\n");
    select.replaceChildren(...names.map((name) => el("option", { value: name }, name)));
  }
  setVisible(byId("empty"), names.length === 0);
  setVisible(select.parentElement, names.length > 0);
  setVisible(byId("fleet"), names.length > 0);
  if (names.length > 0 && !names.includes(namespace())) {
    writeAddress(busiest(namespaces).namespace);
    switchNamespace();
  }
  select.value = namespace();
}

// The namespace with the most executors, and among equals with the most shards.
function busiest(namespaces) {
  return [...namespaces].sort((a, b) => b.executors - a.executors || b.shards - a.shards)[0];
}

function followAddress() {
  const { kind, name } = readAddress();
  if (namespace() !== state.namespace) switchNamespace();
  if (kind) detail.open(kind, name);
  else detail.close();
}

function switchNamespace() {
  state.points.clear();
  state.counts.clear();
  Object.assign(state, { crashes: [], placement: null, namespace: namespace() });
  byId("namespace").value = namespace();
  showJobs([], open);
  document.title = namespace() ? `${namespace()} – Shard Coordinator` : "Shard Coordinator";
  feed.follow(namespace());
}

// Chart, tiles and holds

function shownSeries() {
  return state.placement?.isByCount ? state.counts : state.points;
}

function addPoints(series, points) {
  for (const point of points) series.set(Date.parse(point.at), point);
  if (series.size > POINTS_KEPT) {
    for (const ms of [...series.keys()].sort((a, b) => a - b).slice(0, -POINTS_KEPT)) series.delete(ms);
  }
}

function drawChart() {
  const nowMs = Math.max(Date.parse(state.placement?.at ?? 0) || 0, ...shownSeries().keys());
  const points = [...shownSeries()].filter(([ms]) => ms > nowMs - HISTORY_MS).sort(([a], [b]) => a - b)
    .map(([ms, point]) => ({ ...point, ms }));
  const moves = state.log.events.filter((event) => MOVES.has(event.kind))
    .map((event) => ({ ms: Date.parse(event.at), count: event.count }));
  const { high_mark: high, low_mark: low, quiet_mark: quiet, start_gap: startGap } = state.placement ?? {};
  const isByCount = Boolean(state.placement?.isByCount);
  const { movesKnownFromMs, olderUntil } = state.log;
  const data = { points, moves, movesKnownFromMs, hasOlder: olderUntil !== null, crashes: state.crashes, isByCount };
  chart.show({ ...data, unit: fleetUnit(state.placement) }, { high, low, quiet, startGap }, nowMs || Date.now());
}

function showTiles(placement) {
  const all = placement.executors;
  const statusCounts = new Map();
  for (const status of all.map(displayStatus)) statusCounts.set(status, (statusCounts.get(status) ?? 0) + 1);
  setText(byId("tile-executors"), formatInteger(all.length));
  setText(byId("tile-executors-more"), all.length === 0 ? "none has joined"
    : [...statusCounts].map(([name, number]) => `${formatInteger(number)} ${humanize(name)}`).join(", "));
  setText(byId("tile-shards"), formatInteger(placement.shards));
  const waiting = placement.pools.reduce((sum, pool) => sum + pool.waiting, 0);
  setText(byId("tile-shards-more"), [
    `${formatInteger(placement.vacant)} unassigned${waiting ? ` (${formatInteger(waiting)} without room)` : ""}`,
    placement.failing ? `${formatInteger(placement.failing)} failing` : "",
    placement.starting ? `${formatInteger(placement.starting)} starting` : "",
    placement.in_flight ? `${formatInteger(placement.in_flight)} moving` : "",
    placement.parked ? `${formatInteger(placement.parked)} parked` : "",
    placement.pinned ? `${formatInteger(placement.pinned)} pinned` : "",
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
  setText(byId("map-moves"), moves.length ? `Automatic moves since the last election: ${moves.join(", ")}.` : "");
}

function showHolds(holds) {
  setVisible(byId("holds-card"), holds.length > 0);
  renderList(byId("holds"), holds, () => el("li", {}, el("span"), " ", el("span")), (item, hold) => {
    setText(item.firstChild, hold.message);
    setTextWithCode(item.lastChild, hold.remedy);
    item.classList.toggle("bad", hold.needs_attention);
  });
}

function showLastMove() {
  const last = state.log.events.findLast((event) => event.kind === "handoff_finished" || event.kind === "handoff_started");
  if (!last) {
    setText(byId("tile-move"), "–");
    setText(byId("tile-move-more"), "none recorded");
    return;
  }
  setText(byId("tile-move"), formatAge(Math.max(0, (Date.now() - Date.parse(last.at)) / 1000)));
  setText(byId("tile-move-more"), last.shard
    ? `${last.shard}: ${last.executor ?? "unassigned"} → ${last.target ?? "unassigned"}`
    : formatCount(last.count, "shard"));
}

// Connection status

// Keep each member's latest response. `report` is null if the node gave none.
function recordReport(name, report) {
  const { cluster, reports } = state;
  if (report?.node === name) reports.set(name, { ...report, receivedAt: Date.now() });
  else reports.delete(name);
  for (const [other, { receivedAt }] of reports) {
    const isMember = cluster.nodes.some((node) => node.node === other);
    if (!isMember || Date.now() - receivedAt > REPORT_KEPT_MS) reports.delete(other);
  }
  showNodes(cluster, reports, api);
  showStatus();
}

function showStatus() {
  const { cluster, error } = state;
  const isDisconnected = error instanceof UnreachableError;
  if (cluster) {
    const reachable = cluster.nodes.filter((node) => node.is_reachable && !api.isLost(node.api)).length;
    setText(byId("tile-leader"), isDisconnected ? "unknown" : cluster.leader ?? "no leader");
    setText(byId("tile-leader-more"),
      `term ${cluster.term}, ${reachable} of ${cluster.nodes.length} nodes reachable`);
  }
  const [level, text, message] = describeStatus(cluster, error);
  const pill = byId("status");
  pill.className = `pill ${level}`;
  setText(pill, text);
  const banner = byId("banner");
  setVisible(banner, Boolean(message));
  banner.className = `banner ${level}`;
  setText(banner, message ?? "");
  byId("fleet").classList.toggle("stale", level === "lost");
  byId("nodes-card").classList.toggle("stale", isDisconnected);
}

function describeStatus(cluster, error) {
  const ageS = state.updatedAt ? (Date.now() - state.updatedAt) / 1000 : null;
  const ageText = ageS === null ? "" : ` The data shown is ${formatDuration(ageS)} old.`;
  if (error instanceof UnreachableError) {
    return ["lost", "Disconnected", `No node is reachable: ${api.urls.join(", ")}. Retrying.${ageText}`];
  }
  if (!cluster) return ["wait", "Connecting", null];
  const connection = `connected to ${cluster.node}`;
  if (isCutOff(cluster)) {
    const contact = state.leaderContactAt
      ? `lost contact with the leader ${formatDuration((Date.now() - state.leaderContactAt) / 1000)} ago`
      : "has no leader yet";
    return ["lost", "No leader", `Node ${cluster.node} ${contact}, and no other reachable node has one. ` +
      `Executors keep their shards until their leases expire.${ageText}`];
  }
  if (error) {
    const name = error instanceof ApiError ? humanize(error.reason) : "no response";
    return ["wait", "Waiting", `${name}: ${error.message}.${ageText}`];
  }
  const alarm = cluster.alarms.find((item) => item.state === "holding") ?? cluster.alarms[0];
  const text = `Live, ${connection}`;
  if (alarm) {
    return ["bad", text, `Mass failure in ${alarm.namespace}: failover ` +
      `${alarm.state === "holding" ? "is" : "was"} held because many executors stopped responding. ` +
      `For details: shardctl -n ${alarm.namespace} mass-failure status`];
  }
  const lost = cluster.nodes.filter((node) => !node.is_reachable).map((node) => node.node);
  if (lost.length > 0) return ["bad", text, `Unreachable: ${lost.join(", ")}. The cluster still has a leader.`];
  const faulty = cluster.nodes.map((node) => node.node).filter((name) => faultsOf(name, state.reports).length > 0);
  if (faulty.length > 0) return ["bad", text, `Faults on ${faulty.join(", ")}. See Nodes below.`];
  const advertisedUrl = cluster.nodes.find((node) => node.node === cluster.node)?.api;
  if (api.url !== PAGE_URL) {
    return ["live", text, `The node that served this page was unavailable. Switched to ${cluster.node}.`];
  }
  if (advertisedUrl && advertisedUrl !== PAGE_URL && cluster.nodes.length > 1) {
    setText(byId("advice"), `Open this page at ${advertisedUrl} to let it check the other nodes and fail over.`);
  }
  return ["live", text, null];
}

// Login

function login(wasRejected) {
  const dialog = byId("login");
  const field = byId("token");
  setVisible(byId("login-wrong"), wasRejected);
  field.value = "";
  if (!dialog.open) dialog.showModal();
  return new Promise((resolve) => {
    byId("login-form").addEventListener("submit", (event) => {
      event.preventDefault();
      const token = field.value.trim();
      field.value = "";
      dialog.close();
      resolve(token);
    }, { once: true });
  });
}

// Startup

byId("login").addEventListener("cancel", (event) => event.preventDefault());
byId("namespace").addEventListener("change", (event) => {
  location.hash = `ns=${encodeURIComponent(event.target.value)}`;
});
addEventListener("hashchange", followAddress);
byId("chart-older").addEventListener("click", () => feed.loadOlderEvents());
byId("chart-table").addEventListener("toggle", () => chart.draw());
for (const button of document.querySelectorAll("[data-minutes]")) {
  button.addEventListener("click", () => {
    for (const other of document.querySelectorAll("[data-minutes]")) {
      other.setAttribute("aria-pressed", String(other === button));
    }
    chart.spanMs = Number(button.dataset.minutes) * 60000;
  });
}
byId("find").addEventListener("submit", (event) => {
  event.preventDefault();
  open("shard", byId("find-key").value);
});
for (const button of document.querySelectorAll("[data-calculate]")) {
  button.addEventListener("click", async () => {
    button.disabled = true;
    await feed.calculate();
    button.disabled = false;
  });
}
setInterval(() => { showLastMove(); showStatus(); }, 1000);
followAddress();
