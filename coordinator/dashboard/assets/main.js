// Entry point. Tells the feed what the address selects, and draws each view from the readings.

import { Address } from "./address.js";
import { Api } from "./api.js";
import { Chart } from "./chart.js";
import { asCounts, hasLoads } from "./counts.js";
import { Dialog } from "./dialog.js";
import { byId, setVisible } from "./dom.js";
import { showDrains } from "./drains.js";
import { showFailing } from "./failing.js";
import { AUTO_CALCULATE_SHARDS_MAX, Feed } from "./feed.js";
import { showFindings } from "./findings.js";
import { HeaviestTable } from "./heaviest.js";
import { LoadHistory } from "./history.js";
import { showJobs } from "./jobs.js";
import { Login } from "./login.js";
import { PlacementMap } from "./map.js";
import { busiest, showNamespaces } from "./namespaces.js";
import { recordReport, showNodes } from "./nodes.js";
import { atOwners } from "./owners.js";
import { showMessages } from "./messages.js";
import { showParked } from "./parked.js";
import { showPools } from "./pools.js";
import { LIVE_MS, Readings } from "./readings.js";
import { RequestsTable } from "./requests.js";
import { loadedKeys } from "./search.js";
import { describeLive, findStaleness, showCardAges, showStatus } from "./status.js";
import { CapacityCard, EventsTable, ExecutorsTable, showPlan } from "./tables.js";
import { showHolds, showLastMove, showLeader, showTiles } from "./tiles.js";
import { showWakes } from "./wakes.js";

const SUBJECT_TOPICS = ["shard", "executor", "job"];

const state = {
  /** The namespace in the address, and when it was selected. */
  selected: { namespace: null, atMs: 0 },
  /** The entry in the list of namespaces that the feed follows, or null. */
  followed: null,
  /** The subject of the open dialog, or null. */
  subject: null,
  /** Whether the cluster does not list the selected namespace, or lists none. */
  isAbsent: false,
  /** Why the page needs a token; null while it does not. */
  signedOut: null,
  /** The placement as it is drawn, with counts if no load is reported. */
  drawn: null,
  history: new LoadHistory(),
  /** How far the cluster's clock is ahead of the browser's. */
  clockOffsetMs: 0,
  reports: new Map(),
};

const api = new Api();
const address = new Address(followAddress);
const readings = new Readings(address);
const feed = new Feed(api, onReading, onPeer);
const login = new Login(signIn);
const open = (kind, name) => address.selectSubject({ kind, name });
const clusterNowMs = () => Date.now() + state.clockOffsetMs;
const dialog = new Dialog(api, address, readings, open, clusterNowMs);
const chart = new Chart();
const map = new PlacementMap(open);
const executors = new ExecutorsTable(open);
const heaviest = new HeaviestTable(open);
const requests = new RequestsTable(open);
const capacityCard = new CapacityCard();
const events = new EventsTable(open, () => feed.loadOlderEvents());

// Each function draws the views of one topic of the namespace. Without a body, it empties them.
const VIEWS = {
  placement(body) {
    const placement = body && atOwners(body);
    const drawn = placement && !hasLoads(placement) ? asCounts(placement) : placement;
    state.drawn = drawn;
    if (drawn) state.history.addPlacement(drawn);
    byId("fleet").classList.toggle("by-count", Boolean(drawn?.isByCount));
    map.show(drawn);
    executors.show(drawn);
    heaviest.show(placement);
    showTiles(drawn);
    showHolds(placement?.holds ?? [], api.endpoint);
    showFailing(placement ?? { errors: [], failing: 0 }, open);
    showFindings(placement, open);
    requests.show(placement);
    showMessages(placement?.messages);
    showPools(placement?.pools ?? [], open);
    drawDrains();
    drawCalculations();
    drawChart();
  },
  series(series) {
    if (series) state.history.addSeries(series);
    drawChart();
  },
  events(log) {
    events.show(log);
    drawChart();
  },
  drains: drawDrains,
  jobs: (body) => showJobs(body?.jobs ?? [], open),
  parked: (page) => showParked(page, open),
  wakes: (page) => showWakes(page, open, clusterNowMs()),
  plan: drawCalculations,
  capacity: drawCalculations,
};

function drawChart() {
  state.history.showIn(chart, state.drawn, readings.body("events"));
}

function drawDrains() {
  showDrains(readings.body("drains"), state.drawn, { endpoint: api.endpoint, namespace: address.namespace });
}

function drawCalculations() {
  const isLarge = state.drawn?.shards > AUTO_CALCULATE_SHARDS_MAX;
  const absence = isLarge ? "Not calculated automatically for this many shards. Click Calculate." : "–";
  const [plan, capacity] = [readings.get("plan"), readings.get("capacity")];
  showPlan(plan.error ? null : plan.body, state.drawn, plan.error?.message ?? absence);
  capacityCard.show(capacity.error ? null : capacity.body, state.drawn, capacity.error?.message ?? absence);
}

// Readings

function onReading(reading) {
  const { topic, body, error } = reading;
  if (needsAnotherToken(reading)) return askForToken(error);
  // A node without a leader may have lost its state, so its list cannot show that a namespace is gone.
  if (topic === "namespaces" && reading.isCutOff && readings.body(topic)) return;
  if (!readings.add(reading)) return;
  if (topic === "placement" && body && body.at !== state.drawn?.at) state.clockOffsetMs = Date.parse(body.at) - Date.now();
  if (topic === "placement" && [403, 404].includes(error?.status)) feed.hurry("namespaces");
  if (topic === "cluster" && !state.followed) feed.hurry("namespaces");
  if (topic === "cluster" && body) recordReport(state.reports, body, body.node, body);
  if (topic === "namespaces") followAddress();
  VIEWS[topic]?.(readings.body(topic));
  dialog.draw();
  drawStatus();
}

function onPeer(node, report) {
  recordReport(state.reports, readings.body("cluster"), node, report);
  drawStatus();
}

// Follow the namespace that the address names, while the cluster lists it. Only an address without
// a namespace is changed: the page never replaces the reader's choice.
function followAddress() {
  const list = readings.get("namespaces");
  const namespaces = list.body?.namespaces ?? [];
  const { namespace } = address;
  if (!namespace && namespaces.length > 0) return address.selectNamespace(busiest(namespaces).namespace, { isDefault: true });
  const listed = namespaces.find((item) => item.namespace === namespace) ?? null;
  if (namespace !== state.selected.namespace) {
    state.selected = { namespace, atMs: Date.now() };
    if (!listed) feed.hurry("namespaces");
  }
  // A namespace that was deleted and created again has another time of creation.
  if (listed?.namespace !== state.followed?.namespace || listed?.created_at !== state.followed?.created_at) {
    followNamespace(listed);
  }
  followSubject(listed && address.subject);
  // A list from before the selection may lack a new namespace.
  state.isAbsent = !listed && !list.isCutOff && list.atMs >= state.selected.atMs;
  showNamespaces(namespaces, namespace, state.isAbsent, api);
  setVisible(byId("fleet"), !state.isAbsent && state.signedOut === null);
  document.title = namespace ? `${namespace} – Shard Coordinator` : "Shard Coordinator";
  drawStatus();
}

function followNamespace(listed) {
  followSubject(null);
  Object.assign(state, { followed: listed, history: new LoadHistory() });
  readings.delete(...Object.keys(VIEWS));
  for (const draw of Object.values(VIEWS)) draw(null);
  feed.followNamespace(listed?.namespace ?? "");
}

function followSubject(subject) {
  if (subject === state.subject) return;
  state.subject = subject;
  readings.delete(...SUBJECT_TOPICS);
  feed.followSubject(subject);
  dialog.show(subject);
}

// The topics that must be current for the page to be live. Until the list of namespaces decides
// what to follow, the page waits for that list, and for a placement that it cannot have yet.
function awaitedTopics() {
  if (state.followed) return ["placement", "drains"];
  return state.isAbsent ? ["namespaces"] : ["namespaces", "placement"];
}

function drawStatus() {
  const { body: cluster, error } = readings.get("cluster");
  const staleness = findStaleness(readings, api, awaitedTopics());
  const signedOut = state.signedOut === null ? null
    : { level: "lost", label: "Signed out", message: `${state.signedOut} Sign in to see the cluster.`.trim() };
  showStatus(byId("status"), byId("banner"), signedOut ?? staleness ?? describeLive(cluster, state.reports, api));
  setVisible(byId("sign-in"), signedOut !== null);
  setVisible(byId("sign-out"), api.hasToken);
  byId("fleet").classList.toggle("stale", staleness !== null);
  const isCurrent = !error && readings.sinceRequestMs("cluster") <= LIVE_MS;
  byId("nodes-card").classList.toggle("stale", Boolean(error) || readings.ageMs("cluster") > LIVE_MS);
  showLeader(cluster, isCurrent, api);
  showNodes(cluster, state.reports, isCurrent, api);
  showLastMove(readings.body("events"), clusterNowMs());
  showCardAges(readings);
  dialog.showStatus();
}

// Signing in

// A 403 for a namespace only says that the token is limited to others. After many failures from one
// address, a node responds with 429 in place of 401.
function needsAnotherToken({ error, namespace }) {
  if (error?.status === 403) return namespace === undefined;
  return error?.status === 401 || (error?.status === 429 && !readings.body("cluster") && !readings.body("namespaces"));
}

function askForToken(error) {
  if (error.status !== 401) state.signedOut = `Access was refused: ${error.message}.`;
  else state.signedOut = api.hasToken ? "The token was not accepted. It may be mistyped, expired or revoked." : "";
  forgetAll();
  login.ask(state.signedOut);
}

// The next reader may be someone else, so the address and the entered text go too.
function signOut() {
  state.signedOut = "";
  forgetAll();
  address.forget();
  for (const id of ["find-key", "executors-filter"]) byId(id).value = "";
  byId("sign-in").focus();
}

function forgetAll() {
  feed.stop();
  api.token = "";
  readings.delete("cluster", "namespaces");
  state.reports.clear();
  followAddress();
}

function signIn(token) {
  state.signedOut = null;
  forgetAll();
  api.token = token;
  drawStatus();
  feed.start();
}

// Startup

for (const id of ["sign-in", "empty-sign-in"]) byId(id).addEventListener("click", () => login.ask());
// Following the link would replace the address, and with it the namespace.
byId("skip").addEventListener("click", (event) => {
  event.preventDefault();
  byId("content").focus();
});
byId("sign-out").addEventListener("click", signOut);
byId("namespace").addEventListener("change", (event) => address.selectNamespace(event.target.value));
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
  // Spaces around a key come from pasting it, unless a key with them is known.
  const text = byId("find-key").value;
  const key = loadedKeys(readings).has(text) ? text : text.trim();
  if (key) open("shard", key);
});
for (const button of document.querySelectorAll("[data-calculate]")) {
  button.addEventListener("click", async () => {
    button.disabled = true;
    await feed.calculate();
    button.disabled = false;
  });
}
document.addEventListener("visibilitychange", drawStatus);
setInterval(drawStatus, 1000);
followNamespace(null);
followAddress();
feed.start();
