// Fetches the dashboard's data: one long poll for events, and periodic refreshes of the rest.
//
// A refresh follows each event and otherwise runs every 2 s, or less often if responses are slow. A
// hidden page sends no requests. Browsers allow six connections per node across all tabs, so each
// page holds only one long poll.

import { ApiError, PAGE_URL } from "./api.js";
import { EVENTS_PAGE, EventLog } from "./events.js";
import { paths } from "./paths.js";

const REFRESH_MS = 2000;
const AFTER_EVENT_MS = 120; // coalesces the events of one commit into one refresh
const SERIES_MS = 5000;
const NAMESPACES_MS = 10000;
const PEERS_MS = 5000;
const JOBS_PAUSE_RATIO = 20; // to the time of the last response, for which the leader read every shard
const WAIT_S = 25;
const CALCULATE_MS = 20000; // plans and capacity tables occupy a thread on the leader
const AUTO_CALCULATE_SHARDS_MAX = 20000; // above this, calculate only on request
const CUT_OFF_S = 3; // two election timeouts; after that a node's state may be stale

export class Feed {
  #api;
  #emit;
  #namespace = "";
  #controller = new AbortController();
  #timer = 0;
  #isRefreshing = false;
  #isDue = false;
  #calculatedAt = 0;
  #seriesAt = 0;
  #jobsDueAt = 0;
  #namespacesAt = 0;
  #peersAt = -Infinity;
  #since = "";
  #log = new EventLog();

  /** `emit(topic, value)` receives each update. */
  constructor(api, emit) {
    this.#api = api;
    this.#emit = emit;
    document.addEventListener("visibilitychange", () => this.#restart());
  }

  follow(namespace) {
    this.#namespace = namespace;
    this.#log = new EventLog();
    this.#emit("events", this.#log);
    this.#restart();
  }

  /** Load one more page of events, if there is one. */
  async loadOlderEvents() {
    const [log, signal] = [this.#log, this.#controller.signal];
    if (log.olderUntil === null) return;
    try {
      const { body } = await this.#api.get(paths.olderEvents(this.#namespace, EVENTS_PAGE, log.olderUntil), { signal });
      log.addOlder(body);
      this.#emit("events", this.#log);
    } catch (error) {
      if (!signal.aborted) this.#emit("error", error);
    }
  }

  /** Schedule the next refresh. */
  scheduleRefresh(ms = AFTER_EVENT_MS) {
    clearTimeout(this.#timer);
    if (document.hidden) return;
    this.#timer = setTimeout(() => this.#refresh(), ms);
  }

  calculate() {
    this.#calculatedAt = 0;
    return this.#calculate(true);
  }

  #restart() {
    this.#controller.abort();
    this.#controller = new AbortController();
    [this.#calculatedAt, this.#seriesAt, this.#jobsDueAt, this.#since] = [0, 0, 0, ""];
    if (document.hidden) {
      clearTimeout(this.#timer);
      return;
    }
    this.scheduleRefresh(0);
    if (this.#namespace) this.#pollEvents(this.#controller.signal);
  }

  async #pollEvents(signal) {
    while (!signal.aborted) {
      try {
        const { cursor } = this.#log;
        const path = cursor
          ? paths.newEvents(this.#namespace, cursor, WAIT_S)
          : paths.events(this.#namespace, EVENTS_PAGE);
        const { body } = await this.#api.get(path, { waitS: cursor ? WAIT_S : 0, signal });
        if (signal.aborted) return;
        if (body === null) continue;
        if (body.missed) this.#log = new EventLog();
        else this.#log.addNewer(body);
        this.#emit("events", this.#log);
        if (body.events.length > 0) this.scheduleRefresh();
      } catch (error) {
        if (signal.aborted) return;
        if (error instanceof ApiError && [404, 422].includes(error.status)) this.#log = new EventLog();
        await sleep(1000 * Math.max(1, error.retryAfterS ?? 1), signal);
      }
    }
  }

  async #refresh() {
    if (this.#isRefreshing) {
      this.#isDue = true;
      return;
    }
    this.#isRefreshing = true;
    const startedAt = performance.now();
    const signal = this.#controller.signal;
    try {
      await this.#fetchCluster(signal);
      await this.#fetchNamespaces(signal);
      if (this.#namespace) await this.#fetchPlacement(signal);
    } catch (error) {
      if (!signal.aborted) this.#emit("error", error);
    }
    this.#isRefreshing = false;
    const tookMs = performance.now() - startedAt;
    const isDue = this.#isDue;
    this.#isDue = false;
    this.scheduleRefresh(isDue ? AFTER_EVENT_MS : Math.max(REFRESH_MS, 5 * tookMs));
  }

  async #fetchCluster(signal) {
    let { body } = await this.#api.get(paths.cluster(), { signal });
    if (isCutOff(body)) body = await this.#findConnectedNode(body);
    this.#api.setUrls(body.nodes.map((node) => node.api));
    this.#emit("cluster", body);
    this.#fetchPeers(body);
  }

  // Ask the other nodes for their faults, without delaying the refresh. CORS and the CSP allow this
  // only from an advertised URL.
  #fetchPeers(cluster) {
    const isAllowed = cluster.nodes.some((node) => node.api === PAGE_URL);
    if (!isAllowed || performance.now() - this.#peersAt < PEERS_MS) return;
    this.#peersAt = performance.now();
    for (const { node, api } of cluster.nodes) {
      if (!api || node === cluster.node) continue;
      this.#api.getFrom(api, paths.cluster(), { mayLogIn: false })
        .then(({ body }) => body, () => null)
        .then((report) => this.#emit("peer", { node, report }));
    }
  }

  async #fetchNamespaces(signal) {
    const isFresh = this.#namespacesAt && performance.now() - this.#namespacesAt < NAMESPACES_MS;
    if (isFresh && this.#namespace) return;
    const { body } = await this.#api.get(paths.namespaces(), { signal });
    this.#namespacesAt = performance.now();
    if (!signal.aborted) this.#emit("namespaces", body.namespaces);
  }

  // The current node responds but has no leader. Switch to a node that has one.
  async #findConnectedNode(cluster) {
    for (const node of cluster.nodes) {
      if (!node.api || node.node === cluster.node) continue;
      try {
        const { body } = await this.#api.getFrom(node.api, paths.cluster());
        if (isCutOff(body)) continue;
        this.#api.prefer(node.api);
        return body;
      } catch {
        // Try the next node.
      }
    }
    return cluster;
  }

  async #fetchPlacement(signal) {
    const namespace = this.#namespace;
    const [drains, placement] = await Promise.all([
      this.#api.get(paths.drains(namespace), { signal }),
      this.#api.get(paths.placement(namespace), { signal }),
    ]);
    if (signal.aborted) return;
    this.#emit("drains", drains.body.drains);
    this.#emit("placement", placement.body);
    this.shards = placement.body.shards;
    if (performance.now() - this.#seriesAt >= SERIES_MS || !this.#since) await this.#fetchSeries(signal);
    if (performance.now() >= this.#jobsDueAt) await this.#fetchJobs(signal);
    this.#calculate(false);
  }

  async #fetchJobs(signal) {
    const startedAt = performance.now();
    const { body: { jobs } } = await this.#api.get(paths.jobs(this.#namespace), { signal });
    if (signal.aborted) return;
    this.#jobsDueAt = startedAt + Math.max(REFRESH_MS, JOBS_PAUSE_RATIO * (performance.now() - startedAt));
    this.#emit("jobs", jobs);
  }

  async #fetchSeries(signal) {
    const { body } = await this.#api.get(paths.series(this.#namespace, this.#since), { signal });
    if (signal.aborted) return;
    this.#seriesAt = performance.now();
    this.#since = body.points.at(-1)?.at ?? body.shard_counts?.at(-1)?.at ?? this.#since;
    this.#emit("series", body);
  }

  async #calculate(isRequested) {
    if (!isRequested && this.shards > AUTO_CALCULATE_SHARDS_MAX) {
      this.#emit("large", this.shards);
      return;
    }
    if (performance.now() - this.#calculatedAt < CALCULATE_MS && this.#calculatedAt) return;
    this.#calculatedAt = performance.now();
    const signal = this.#controller.signal;
    for (const topic of ["plan", "capacity"]) {
      try {
        const { body } = await this.#api.get(paths[topic](this.#namespace), { waitS: 50, signal });
        if (!signal.aborted) this.#emit(topic, body);
      } catch (error) {
        if (!signal.aborted) this.#emit(`${topic}-error`, error);
      }
    }
  }
}

export function isCutOff(cluster) {
  return cluster.leader === null || (cluster.leader_contact_age_s ?? Infinity) > CUT_OFF_S;
}

function sleep(ms, signal) {
  return new Promise((resolve) => {
    const timer = setTimeout(resolve, ms);
    signal.addEventListener("abort", () => { clearTimeout(timer); resolve(); }, { once: true });
  });
}
