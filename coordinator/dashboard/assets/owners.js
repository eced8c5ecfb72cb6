// The API counts a shard at its next owner from the start of its handoff, as the balancer does. The
// owner may run it for minutes after that, so the page shows it there.

/** The placement with each shard at its present owner. */
export function atOwners(placement) {
  return {
    ...placement,
    executors: placement.executors.map((executor) => ({ ...executor, ...executor.owned })),
    heaviest: placement.heaviest.map((shard) => ({ ...shard, executor: shard.owner ?? shard.executor })),
  };
}
