// Fetches the dashboard's data as readings: one long poll for events, and a poller for each other topic.
//
// A hidden page sends no requests. Browsers allow six connections per node across all tabs, so each
// page holds only one long poll.

import { ApiError, CUT_OFF_S } from "./api.js";
import { EVENTS_PAGE, EventLog } from "./events.js";
import { paths } from "./paths.js";
import { Poller } from "./poller.js";

const OFTEN = { everyMs: 2000, pauseRatio: 5 };
const SCANNING = { everyMs: 2000, pauseRatio: 20 }; // the leader reads every shard for these
const PACES = {
  cluster: { everyMs: 2000 },
  namespaces: { everyMs: 10000 },
  placement: OFTEN,
  drains: OFTEN,
  series: { everyMs: 5000, pauseRatio: 5 },
  jobs: SCANNING,
  parked: SCANNING,
  wakes: OFTEN,
  shard: OFTEN,
  executor: OFTEN,
  job: SCANNING,
};
const CHANGED_BY_EVENTS = ["cluster", "placement", "drains", "shard", "executor"];
const COUNTED_BY = { parked: "parked", wakes: "asleep" }; // lists, and the placement's field that counts each
const PEERS_MS = 5000;
export const EVENTS_WAIT_S = 25;
const CALCULATE_MS = 20000; // plans and capacity tables occupy a thread on the leader
const CALCULATE_PAUSE_RATIO = 5; // the least pause, as a multiple of the last calculation's time
export const AUTO_CALCULATE_SHARDS_MAX = 20000; // above this, calculate only on request

export class Feed {
  #api;
  #emit;
  #emitPeer;
  #namespace = "";
  #subject = null;
  #isStarted = false;
  #controllers = new Map();
  #pollers = new Map();
  #calculatedAt = -Infinity;
  #calculatedFor = ""; // the executors that could get shards then
  #calculationMs = 0;
  #peersAt = -Infinity;
  #since = "";
  #placement = null;
  #log = new EventLog();

  /** `emit(reading)` receives each update, and `emitPeer(node, report)` each other node's status. */
  constructor(api, emit, emitPeer) {
    [this.#api, this.#emit, this.#emitPeer] = [api, emit, emitPeer];
    document.addEventListener("visibilitychange", () => this.#restartAll());
    // A long poll would go on waiting at the node that the page has left.
    api.onSwitch = () => {
      this.#restartEvents();
      this.hurry(...CHANGED_BY_EVENTS);
    };
  }

  start() {
    this.#isStarted = true;
    this.#restartAll();
  }

  stop() {
    this.#isStarted = false;
    this.#restartAll();
  }

  /** Read this namespace from its beginning, or none if it is empty. */
  followNamespace(namespace) {
    [this.#namespace, this.#log, this.#since, this.#placement] = [namespace, new EventLog(), "", null];
    this.#restartNamespace();
  }

  /** Read this `{kind, name}` of the namespace, or none if it is null. */
  followSubject(subject) {
    this.#subject = subject;
    this.#restartSubject();
  }

  hurry(...topics) {
    for (const topic of topics) this.#pollers.get(topic)?.hurry();
  }

  /** Load one more page of events, if there is one. */
  async loadOlderEvents() {
    const [log, namespace, { signal }] = [this.#log, this.#namespace, this.#controllers.get("namespace")];
    if (log.olderBefore === null) return;
    await this.#read({ topic: "events", namespace }, signal, async () => {
      const { body } = await this.#api.get(paths.olderEvents(namespace, EVENTS_PAGE, log.olderBefore), { signal });
      log.addOlder(body);
      return { body: this.#log, atMs: this.#log.atMs };
    });
  }

  /** Request the plan and the capacity table. */
  async calculate() {
    const [namespace, { signal }] = [this.#namespace, this.#controllers.get("namespace")];
    this.#calculatedAt = Infinity; // no other calculation starts by itself meanwhile
    this.#calculatedFor = openExecutors(this.#placement?.body);
    const startedAt = performance.now();
    for (const topic of ["plan", "capacity"]) {
      await this.#read({ topic, namespace }, signal, () => this.#api.get(paths[topic](namespace), { waitS: 50, signal }));
    }
    if (!signal.aborted) [this.#calculatedAt, this.#calculationMs] = [performance.now(), performance.now() - startedAt];
  }

  // Abort a group's requests. Return the signal for its next ones, which is aborted if it must not run.
  #renew(group, isWanted) {
    const controller = new AbortController();
    this.#controllers.get(group)?.abort();
    this.#controllers.set(group, controller);
    if (!isWanted || !this.#isStarted || document.hidden) controller.abort();
    return controller.signal;
  }

  #restartAll() {
    const signal = this.#renew("cluster", true);
    this.#poll({ topic: "cluster" }, signal, () => this.#fetchCluster(signal));
    this.#poll({ topic: "namespaces" }, signal, () => this.#api.get(paths.namespaces(), { signal }));
    this.#restartNamespace();
  }

  #restartNamespace() {
    const namespace = this.#namespace;
    const signal = this.#renew("namespace", namespace);
    this.#calculatedAt = -Infinity;
    this.#poll({ topic: "placement", namespace }, signal, () => this.#fetchPlacement(namespace, signal));
    this.#poll({ topic: "series", namespace }, signal, () => this.#fetchSeries(namespace, signal));
    for (const topic of ["drains", "jobs"]) {
      this.#poll({ topic, namespace }, signal, () => this.#api.get(paths[topic](namespace), { signal }));
    }
    for (const topic of Object.keys(COUNTED_BY)) {
      this.#poll({ topic, namespace }, signal, () => this.#fetchCounted(topic, namespace, signal));
    }
    this.#restartEvents();
    this.#restartSubject();
  }

  #restartSubject() {
    const namespace = this.#namespace;
    const signal = this.#renew("subject", namespace && this.#subject);
    if (signal.aborted) return;
    const { kind, name } = this.#subject;
    this.#poll({ topic: kind, namespace, name }, signal, () => (kind === "shard" ? this.#fetchKey(namespace, name, signal)
      : this.#api.get(paths[kind](namespace, name), { signal })));
  }

  // A sleeping key has no shard, so its wake is the body. The page lists few of them, so the error for
  // a key that does not exist gets those that sleep in lower or upper case, as `sleepingKeys`.
  async #fetchKey(namespace, key, signal) {
    try {
      return await this.#api.get(paths.shard(namespace, key), { signal });
    } catch (error) {
      if (error.reason !== "shard_not_found") throw error;
      const spellings = new Set([key, ...this.#placement?.body.asleep ? [key.toLowerCase(), key.toUpperCase()] : []]);
      for (const spelling of spellings) {
        const response = await this.#api.get(paths.wake(namespace, spelling), { signal });
        const [wake] = response.body.wakes;
        if (wake && spelling === key) return { ...response, body: wake };
        if (wake) (error.sleepingKeys ??= []).push(wake.key);
      }
      throw error;
    }
  }

  #poll(about, signal, request) {
    this.#pollers.set(about.topic, new Poller(() => this.#read(about, signal, request), PACES[about.topic], signal));
  }

  // Emit a request's result as a reading, unless it was aborted. Resolves to its error, if any.
  async #read(about, signal, request) {
    const result = await request().catch((error) => ({ error }));
    if (!signal.aborted) this.#emit({ ...about, ...result });
    return result.error;
  }

  async #restartEvents() {
    const namespace = this.#namespace;
    const signal = this.#renew("events", namespace);
    while (!signal.aborted) {
      const error = await this.#read({ topic: "events", namespace }, signal, () => this.#fetchEvents(namespace, signal));
      if (!error || signal.aborted) continue;
      if (error instanceof ApiError && [404, 422].includes(error.status)) this.#log = new EventLog();
      await new Promise((resolve) => setTimeout(resolve, 1000 * Math.max(1, error.retryAfterS ?? 1)));
    }
  }

  async #fetchEvents(namespace, signal) {
    const { cursor } = this.#log;
    const path = cursor ? paths.newEvents(namespace, cursor, EVENTS_WAIT_S) : paths.events(namespace, EVENTS_PAGE);
    const { body } = await this.#api.get(path, { waitS: cursor ? EVENTS_WAIT_S : 0, signal });
    signal.throwIfAborted();
    if (body?.missed) this.#log = new EventLog();
    else if (body) this.#log.addNewer(body);
    if (cursor && body?.events.length > 0) this.hurry(...CHANGED_BY_EVENTS);
    this.#log.atMs = Date.now(); // a long poll describes the end of its wait
    return { body: this.#log, atMs: this.#log.atMs };
  }

  async #fetchCluster(signal) {
    let response = await this.#api.get(paths.cluster(), { signal });
    this.#api.setMembers(response.body.nodes.map((node) => node.api));
    if (isCutOff(response.body)) response = await this.#findConnectedNode(response.body, signal) ?? response;
    this.#fetchPeers(response.body, signal);
    return response;
  }

  #peersOf(cluster) {
    return cluster.nodes.filter(({ node, api }) => node !== cluster.node && this.#api.urls.includes(api));
  }

  // Ask the other nodes for their faults, without delaying the reading.
  #fetchPeers(cluster, signal) {
    if (performance.now() - this.#peersAt < PEERS_MS) return;
    this.#peersAt = performance.now();
    for (const { node, api } of this.#peersOf(cluster)) {
      this.#api.getFrom(api, paths.cluster(), { signal })
        .then(({ body }) => body, () => null)
        .then((report) => signal.aborted || this.#emitPeer(node, report));
    }
  }

  // The current node responds but has no leader. Switch to a node that has one.
  async #findConnectedNode(cluster, signal) {
    for (const { api } of this.#peersOf(cluster)) {
      const response = await this.#api.getFrom(api, paths.cluster(), { signal }).catch(() => null);
      if (!response || isCutOff(response.body)) continue;
      this.#api.prefer(api);
      return response;
    }
    return null;
  }

  async #fetchPlacement(namespace, signal) {
    const response = await this.#api.get(paths.placement(namespace), { signal });
    signal.throwIfAborted();
    for (const [topic, field] of Object.entries(COUNTED_BY)) {
      if (response.body[field] !== this.#placement?.body[field]) this.hurry(topic);
    }
    // The leader caches a large placement for seconds. Receiving it again does not make it newer.
    if (response.body.at !== this.#placement?.body.at) this.#placement = response;
    if (this.#isCalculationDue(response.body)) this.calculate();
    return this.#placement;
  }

  // A drain or a join outdates the last calculation at once.
  #isCalculationDue(placement) {
    const isOutdated = openExecutors(placement) !== this.#calculatedFor;
    const pauseMs = Math.min(CALCULATE_MS, isOutdated ? CALCULATE_PAUSE_RATIO * this.#calculationMs : Infinity);
    return placement.shards <= AUTO_CALCULATE_SHARDS_MAX && performance.now() - this.#calculatedAt >= pauseMs;
  }

  // These lists are requested only while the placement counts any. The leader reads every shard to find the parked ones.
  async #fetchCounted(topic, namespace, signal) {
    if (!this.#placement?.body[COUNTED_BY[topic]]) return { body: null };
    return this.#api.get(paths[topic](namespace), { signal });
  }

  async #fetchSeries(namespace, signal) {
    const response = await this.#api.get(paths.series(namespace, this.#since), { signal });
    signal.throwIfAborted();
    this.#since = response.body.points.at(-1)?.at ?? response.body.shard_counts.at(-1)?.at ?? this.#since;
    return response;
  }
}

function openExecutors(placement) {
  return placement?.executors.filter((one) => one.may_receive).map((one) => one.executor).join("\n") ?? "";
}

export function isCutOff(cluster) {
  return cluster.leader === null || (cluster.leader_contact_age_s ?? Infinity) > CUT_OFF_S;
}
