// Suggests keys for one that does not exist. It searches only the keys that the page has loaded,
// because a namespace can have a million.

const SUGGESTIONS_MAX = 8;
const EDITS_MAX = 2;

/** The keys in the page's readings. */
export function loadedKeys(readings) {
  const [placement, log, sleeping, parked] = ["placement", "events", "wakes", "parked"].map((topic) => readings.body(topic));
  const keys = new Set();
  for (const { shard, kind } of log?.events ?? []) {
    if (kind === "shard_retired" || kind === "shards_ended") keys.delete(shard);
    else if (shard !== null) keys.add(shard);
  }
  for (const { cells } of placement?.executors ?? []) for (const [key] of cells) keys.add(key);
  const lists = [placement?.heaviest, placement?.failing_shards, placement?.requests, sleeping?.wakes, parked?.shards];
  for (const { key } of lists.flatMap((list) => list ?? [])) keys.add(key);
  return keys;
}

/** The nearest keys, ignoring case: an equal one, then those that contain the text, then misspellings. */
export function nearKeys(text, keys) {
  const wanted = text.toLowerCase();
  return [...keys].filter((key) => key !== text)
    .map((key) => ({ key, rank: rank(wanted, key.toLowerCase()) }))
    .filter((one) => one.rank < Infinity)
    .sort((a, b) => a.rank - b.rank || a.key.length - b.key.length || (a.key < b.key ? -1 : 1))
    .slice(0, SUGGESTIONS_MAX).map(({ key }) => key);
}

function rank(wanted, key) {
  if (key.includes(wanted)) return 0;
  // Every short key is a few edits away from a short text.
  for (let edits = 1; edits <= Math.min(EDITS_MAX, wanted.length / 3); edits += 1) {
    if (isWithin(wanted, key, edits)) return edits;
  }
  return Infinity;
}

// An edit adds, removes or replaces a character, or swaps two neighbours.
function isWithin(a, b, edits) {
  if (a === b) return true;
  if (edits === 0 || Math.abs(a.length - b.length) > edits) return false;
  let at = 0;
  while (a[at] === b[at]) at += 1;
  const isSwap = a[at] === b[at + 1] && a[at + 1] === b[at];
  return [[1, 1], [1, 0], [0, 1], ...isSwap ? [[2, 2]] : []]
    .some(([inA, inB]) => isWithin(a.slice(at + inA), b.slice(at + inB), edits - 1));
}
