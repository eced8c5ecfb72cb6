"""Checks pools and ceilings from the raw records, without the product's eligibility code.

These helpers are an independent oracle for tests of placement. `broken_limit` and `needless_wait`
inspect one state, and `checked_assignments` inspects every commit while it is active.

`namespace.executors` and `namespace.shards` hold the records. A shard's `executor` is its owner,
and its `target` is the executor that a handoff is moving it to.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from unittest.mock import patch

from coordinator.core.state.namespace import NamespaceState


def key_pool(namespace, key):
    """The pool that lists the key, else the one with its longest prefix, else the default pool."""
    matches = [(0, "default")]  # each is (length of the match, pool name)
    for pool in namespace.info.policy.pools:
        matches += [(len(prefix), pool.name) for prefix in pool.prefixes if key.startswith(prefix)]
        if key in pool.keys:
            matches.append((inf, pool.name))
    return max(matches)[1]


def executor_pool(namespace, name):
    """The matching pool that requires the most labels; ties go to one with zones, then by name."""
    profile = namespace.executors[name].profile
    matches = [
        (-len(pool.labels), not pool.zones, pool.name)
        for pool in namespace.info.policy.pools
        if profile.zone in (pool.zones or [profile.zone])
        and all(label in profile.labels for label in pool.labels.items())
    ]
    return min(matches)[2] if matches else "default"


def available(namespace):
    """The names of the executors that can receive shards."""
    return [name for name, record in namespace.executors.items() if namespace.is_eligible(record)]


def roaming_pools(namespace):
    """The pools whose shards may run anywhere now, because none of their executors is available."""
    pools = {pool.name for pool in namespace.info.policy.pools if pool.when_empty == "anywhere"}
    return pools - {executor_pool(namespace, name) for name in available(namespace)}


def broken_limit(namespace, key, name, roaming):
    """The limit that is broken if executor `name` has the shard, or None.

    `roaming` is the result of `roaming_pools`. Shards that are moving to the executor count too.
    """
    policy, profile = namespace.info.policy, namespace.executors[name].profile
    if key_pool(namespace, key) not in {executor_pool(namespace, name), *roaming}:
        return "its pool"
    keys = {key, *(s.key for s in namespace.shards.values() if name in (s.executor, s.target))}
    if len(keys) > min(policy.max_shards_per_executor or inf, profile.max_shards or inf):
        return "the shard ceiling"
    memory = sum(namespace.memory.by_key.get(other, policy.default_shard_memory) for other in keys)
    if memory > min(policy.max_memory_per_executor or inf, profile.max_memory or inf):
        return "the memory ceiling"
    return None


def needless_wait(namespace, backed_off=()):
    """Describe a shard that is unassigned or breaks a limit although an executor has room.

    A running shard need not move to a backed-off executor.
    """
    roaming = roaming_pools(namespace)
    for key, shard in sorted(namespace.shards.items()):
        # Skip parked and retiring shards, and those that run within the limits.
        if shard.fate or (
            shard.executor and not broken_limit(namespace, key, shard.executor, roaming)
        ):
            continue
        for name in available(namespace):
            if shard.executor and name in backed_off:
                continue
            if not broken_limit(namespace, key, name, roaming):
                return f"{key} waits on {shard.executor} although {name} has room"
    return None


@contextmanager
def checked_assignments(fail: Callable[[str], None]) -> Iterator[None]:
    """Call `fail` if a commit gives a shard a new owner or handoff target against a limit."""
    commit = NamespaceState.commit

    def checked(namespace, changes, revision):
        before = {key: namespace.shards.get(key) for key in changes.shards}
        roaming = roaming_pools(namespace)
        commit(namespace, changes, revision)
        if any(event.detail == "held" for event in changes.events):
            return  # after a loss of state, shards that already run are adopted where they are
        for key, old in before.items():
            for field in ("executor", "target"):
                name = getattr(namespace.shards.get(key), field, None)
                is_new = name not in (None, getattr(old, field, None))
                if is_new and (limit := broken_limit(namespace, key, name, roaming)):
                    fail(f"{key} was given to {name} against {limit}")

    with patch.object(NamespaceState, "commit", checked):
        yield
