"""Checks pools and ceilings from the raw records, independently of the product's limit checks.

The controller's tests and the `limits` simulation use this as their reference. A shard may run only
on the executors of its own pool, and a ceiling limits an executor's number of shards or their
memory. A shard record's `executor` is its owner, and its `target` is the executor that a handoff is
moving it to.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from unittest.mock import patch

from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState


def pool_of_key(namespace, key):
    """The pool that lists the key, else the one with its longest prefix, else the default pool."""
    matches = [(0, "default")]  # each is (length of the match, pool name)
    for pool in namespace.info.policy.pools:
        matches += [(len(prefix), pool.name) for prefix in pool.prefixes if key.startswith(prefix)]
        if key in pool.keys:
            matches.append((inf, pool.name))
    return max(matches)[1]


def pool_of_executor(namespace, name):
    """The matching pool that requires the most labels; ties go to one with zones, then by name."""
    profile = namespace.executors[name].profile
    matches = []
    for pool in namespace.info.policy.pools:
        is_in_zone = not pool.zones or profile.zone in pool.zones
        has_labels = all(label in profile.labels for label in pool.labels.items())
        if is_in_zone and has_labels:
            matches.append(pool)
    if not matches:
        return "default"
    return min(matches, key=lambda pool: (-len(pool.labels), not pool.zones, pool.name)).name


def open_executors(namespace):
    """The names of the executors that can receive shards."""
    return [name for name, record in namespace.executors.items() if namespace.is_eligible(record)]


def roaming_pools(namespace):
    """The pools whose shards may run anywhere now, because none of their executors is available."""
    pools = {pool.name for pool in namespace.info.policy.pools if pool.when_empty == "anywhere"}
    return pools - {pool_of_executor(namespace, name) for name in open_executors(namespace)}


def find_broken_limit(namespace, key, name, roaming):
    """The limit that is broken if executor `name` has the shard, or None.

    `roaming` is the result of `roaming_pools`. Shards that are moving to the executor count too.
    """
    policy, profile = namespace.info.policy, namespace.executors[name].profile
    if pool_of_key(namespace, key) not in {pool_of_executor(namespace, name), *roaming}:
        return "its pool"
    keys = {key}
    keys.update(s.key for s in namespace.shards.values() if name in (s.executor, s.target))
    # The policy and the executor's profile can each set a ceiling, and the lower one applies.
    if len(keys) > min(policy.max_shards_per_executor or inf, profile.max_shards or inf):
        return "the shard ceiling"
    memory = sum(namespace.memory.by_key.get(other, policy.default_shard_memory) for other in keys)
    if memory > min(policy.max_memory_per_executor or inf, profile.max_memory or inf):
        return "the memory ceiling"
    return None


def find_needless_wait(namespace, backed_off=()):
    """Describe a shard that is unassigned or breaks a limit although an executor has room.

    A running shard need not move to a backed-off executor.
    """
    roaming = roaming_pools(namespace)
    for key, shard in sorted(namespace.shards.items()):
        is_parked_or_retiring = shard.fate is not None
        if is_parked_or_retiring:
            continue
        if shard.executor and not find_broken_limit(namespace, key, shard.executor, roaming):
            continue
        for name in open_executors(namespace):
            if shard.executor and name in backed_off:
                continue
            if not find_broken_limit(namespace, key, name, roaming):
                return f"{key} waits on {shard.executor} although {name} has room"
    return None


@contextmanager
def check_limits_on_commit(fail: Callable[[str], None]) -> Iterator[None]:
    """Call `fail` if a commit gives a shard a new owner or handoff target against a limit."""
    commit = NamespaceState.commit

    def commit_and_check(namespace, changes, revision):
        old_records = {key: namespace.shards.get(key) for key in changes.shards}
        roaming = roaming_pools(namespace)
        commit(namespace, changes, revision)
        # After a loss of state, running shards are adopted where they are, whatever the limits.
        # The event of such an adoption has the detail "held".
        adopts_running_shards = any(event.detail == "held" for event in changes.events)
        if adopts_running_shards:
            return
        for key, old in old_records.items():
            for name in _new_recipients(old, namespace.shards.get(key)):
                limit = find_broken_limit(namespace, key, name, roaming)
                if limit:
                    fail(f"{key} was given to {name} against {limit}")

    with patch.object(NamespaceState, "commit", commit_and_check):
        yield


def _new_recipients(old: Shard | None, new: Shard | None) -> Iterator[str]:
    """Yield the shard's owner and its target, each only if it differs from the old record's."""
    if new is None:
        return
    if new.executor is not None and (old is None or new.executor != old.executor):
        yield new.executor
    if new.target is not None and (old is None or new.target != old.target):
        yield new.target
