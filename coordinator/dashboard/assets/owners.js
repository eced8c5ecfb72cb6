// The API counts a shard at its next owner from the start of its handoff, as the balancer does. The
// owner may run it for minutes after that, so the page shows it there.

const ROUNDING = 1.000001;

/** The placement with each shard at its present owner, also in the figures of the whole fleet. */
export function atOwners(placement) {
  const executors = placement.executors.map((executor) => ({ ...executor, ...executor.owned }));
  return {
    ...placement,
    // As in the API, an empty executor that may get no shards is not the coldest.
    ...fleetFigures(executors.filter((executor) => executor.may_receive || executor.load > 0)),
    executors,
    heaviest: placement.heaviest.map((shard) => ({ ...shard, executor: shard.owner ?? shard.executor })),
  };
}

/**
 * A point of the series with each shard at the owner that it had then. A large namespace's bound comes
 * from its last plan, which leaves out draining executors. Above the hottest, it is no bound for this point.
 */
export function pointAtOwners(point) {
  const { hottest, best_possible: best } = { ...point, ...point.owned };
  return { ...point, ...point.owned, best_possible: best > hottest * ROUNDING ? null : best };
}

/** The hottest, mean and coldest utilisation of these executors, and the spread, which is weighted by capacity. */
export function fleetFigures(executors) {
  const sum = (termOf) => executors.reduce((total, executor) => total + termOf(executor), 0);
  const capacity = sum((executor) => executor.capacity) || 1;
  const mean = sum((executor) => executor.load) / capacity;
  const deviation = Math.sqrt(sum((executor) => executor.capacity * (executor.utilisation - mean) ** 2) / capacity);
  const ranked = executors.toSorted((a, b) => b.utilisation - a.utilisation);
  const [hottest, coldest] = [ranked[0], ranked.at(-1)];
  return {
    mean, spread: deviation / (mean || 1),
    hottest: hottest?.utilisation ?? 0, hottest_executor: hottest?.executor,
    coldest: coldest?.utilisation ?? 0, coldest_executor: coldest?.executor,
  };
}

/** Qualifies a figure that counts only the executors that may get shards, while others still run some. */
export function describeScope({ executors }) {
  const closed = executors.filter((one) => !one.may_receive && one.shards > 0);
  if (closed.length === 0) return "";
  return closed.every((one) => one.status === "draining") ? "after the drain" : "without the executors that get no shards";
}
