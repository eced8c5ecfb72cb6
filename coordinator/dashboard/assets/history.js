// The points of the chart: the cluster's series, continued by one point from each placement.

import { isFailover } from "./events.js";
import { fleetUnit } from "./format.js";
import { describeScope, pointAtOwners } from "./owners.js";

const POINTS_KEPT = 4000; // 12 h at one per minute, 1 h at one per 5 s, and live points
const HISTORY_MS = 13 * 3600000;
const MOVES = new Set(["handoff_finished", "shards_placed"]);

export class LoadHistory {
  #loads = new Map();
  #counts = new Map();
  #crashes = [];

  addSeries({ points, shard_counts: counts, crashes }) {
    this.#crashes = crashes.map((crash) => ({ ...crash, ms: Date.parse(crash.at) }));
    addPoints(this.#loads, points.map(pointAtOwners));
    addPoints(this.#counts, counts);
  }

  addPlacement(placement) {
    const { at, hottest, mean, coldest } = placement;
    addPoints(this.#seriesFor(placement), [{
      at, hottest, mean, coldest, isLive: true, best_possible: placement.best_possible_hottest,
      static_hash: placement.static_hash_hottest, executors: placement.executors.length,
    }]);
  }

  /** The placement and the event log may be null. */
  showIn(chart, placement, log) {
    const series = this.#seriesFor(placement);
    const nowMs = Math.max(0, ...series.keys());
    const points = [...series].filter(([ms]) => ms > nowMs - HISTORY_MS).sort(([a], [b]) => a - b)
      .map(([ms, point]) => ({ ...point, ms }));
    const moves = (log?.events ?? []).filter((event, index, events) => MOVES.has(event.kind) || isFailover(event, index, events))
      .map((event) => ({ ms: Date.parse(event.at), count: event.count }));
    const { high_mark: high, low_mark: low, quiet_mark: quiet, start_gap: startGap } = placement ?? {};
    chart.show({
      points, moves, movesKnownFromMs: log?.movesKnownFromMs ?? Infinity, hasOlder: Boolean(log?.olderBefore),
      crashes: this.#crashes, isByCount: Boolean(placement?.isByCount), unit: fleetUnit(placement),
      hashScope: placement ? describeScope(placement) : "",
    }, { high, low, quiet, startGap }, nowMs);
  }

  #seriesFor(placement) {
    return placement?.isByCount ? this.#counts : this.#loads;
  }
}

function addPoints(series, points) {
  for (const point of points) series.set(Date.parse(point.at), point);
  if (series.size > POINTS_KEPT) {
    for (const ms of [...series.keys()].sort((a, b) => a - b).slice(0, -POINTS_KEPT)) series.delete(ms);
  }
}
