// Without reported loads, the map, the chart and the tiles show shard counts instead.

export const hasLoads = (placement) => placement.executors.some((executor) => executor.load > 0);

/** The placement as if every shard had a load of 1, and every executor a capacity of 1. */
export function asCounts(placement) {
  const executors = placement.executors.map(countColumn).sort((a, b) => b.shards - a.shards);
  const average = (values) => values.reduce((sum, value) => sum + value, 0) / (values.length || 1);
  const mean = average(executors.map(({ shards }) => shards));
  const deviation = Math.sqrt(average(executors.map(({ shards }) => (shards - mean) ** 2)));
  const [most, fewest] = [executors[0], executors.at(-1)];
  return {
    ...placement, isByCount: true, executors, mean, spread: deviation / (mean || 1),
    hottest: most?.shards ?? 0, hottest_executor: most?.executor,
    coldest: fewest?.shards ?? 0, coldest_executor: fewest?.executor,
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
