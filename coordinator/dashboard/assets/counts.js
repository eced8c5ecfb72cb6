// Without reported loads, the map, the chart and the tiles show shard counts instead.

import { fleetFigures } from "./owners.js";

export const hasLoads = (placement) => placement.executors.some((executor) => executor.load > 0);

/** The placement as if every shard had a load of 1, and every executor a capacity of 1. */
export function asCounts(placement) {
  const executors = placement.executors.map(countColumn).sort((a, b) => b.shards - a.shards);
  return {
    ...placement, ...fleetFigures(executors), isByCount: true, executors,
    best_possible_hottest: null, static_hash_hottest: null,
    high_mark: null, low_mark: null, quiet_mark: null, start_gap: null,
  };
}

// The failing shards form one block, which is visible even if each cell is thinner than a pixel.
function countColumn(executor) {
  const failing = new Set(executor.failing_cells);
  const cells = executor.cells.map(([key, , mark]) => [key, 1, mark === "unmeasured" ? "" : mark])
    .sort(([a], [b]) => failing.has(a) - failing.has(b));
  return { ...executor, cells, capacity: 1, load: executor.shards, utilisation: executor.shards, rest_load: executor.rest };
}
