"""The model of a cluster with which `session.py` checks what each `shardctl` command did.

A *session* is a test that runs a random sequence of commands against a real cluster. The cluster's
state is a dict of *facts*: everything that an operator can set. An *effect* is the facts that a
command sets, with None for those that it removes.

| Subject | Name | Value |
|---|---|---|
| shard, park | The shard's key | True |
| pin | The shard's key | A `Pin` |
| drain, cordon | The target, such as "zone/eu" | Hours until the expiry, or "never" |
| pause | "balancer" | Hours until the expiry, or "never" |
| policy | The field | Its value |
| pool | The pool's name | Its zone |
| restore | "unfinished" | True |
| member | The node's name | Its Raft address |

A *backup* is a file with all namespaces, and an *export* a file with the shards of one. A restore
loads the former and an import the latter. An interrupted restore is *unfinished*.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

SERVED_NAMESPACE = "jobs"  # the only one with executors
SPARE_NAMESPACE = "spare"
NAMESPACES = (SERVED_NAMESPACE, SPARE_NAMESPACE)
NO_NAMESPACE = ""  # that of the facts about members
ZONE_BY_EXECUTOR = {"e1": "eu", "e2": "eu", "e3": "us"}
# The pool "europe", if it exists, confines the keys with the prefix "eu/" to one zone.
KEYS = ("a", "b", "c", "d", "eu/a", "eu/b")
BACKUP_FILES = ("monday", "tuesday")
EXPORT_FILES = ("shards.csv", "shards.jsonl")
# The values to choose from. Some are invalid or too small, so that the command is refused.
POLICY_VALUES = {
    "lease_ttl_s": (120, 180, -1),
    "max_shards_per_executor": (1, 2, 4, None),
    "max_shards": (5, 100, 200, 300),
}
# The commands that can end halfway, with their usual number of write requests.
WRITES_BY_BATCHED_COMMAND = {"backup restore": 12, "shard import": 3}


class Fact(NamedTuple):
    namespace: str
    subject: str
    name: str


class Pin(NamedTuple):
    executor: str
    hours_left: int | str  # or "never"


class SavedFile(NamedTuple):
    exported_namespace: str | None  # None for a backup
    facts: dict  # of the whole cluster, when the file was saved


def stops_nothing(_executor, _key):
    return False


@dataclass
class Plan:
    """A command's arguments, and what it must have done if it exits with status 0."""

    arguments: str
    effect: dict = field(default_factory=dict)
    # Whether it may stop a shard, given executor and key, although the facts do not require that.
    may_stop: Callable[[str, str], bool] = stops_nothing
    # Checks results that are not facts.
    is_done: Callable[[], bool] = lambda: True
    saves_file: str | None = None


def changed_facts(before, after):
    """Return the effect that turns one set of facts into another."""
    return {fact: after.get(fact) for fact in before | after if before.get(fact) != after.get(fact)}


def facts_require_stop(facts, executor, key, *, shard_count):
    """Whether an executor that runs `shard_count` shards must stop this one."""

    def value_of(subject, name):
        return facts.get(Fact(SERVED_NAMESPACE, subject, name))

    zone = ZONE_BY_EXECUTOR[executor]
    pin, pool_zone = value_of("pin", key), value_of("pool", "europe")
    ceiling = value_of("policy", "max_shards_per_executor")
    targets = (f"executor/{executor}", f"host/host-{executor}", f"zone/{zone}")

    is_deleted_or_parked = not value_of("shard", key) or value_of("park", key)
    is_pinned_elsewhere = pin is not None and pin.executor != executor
    is_drained = any(value_of("drain", target) for target in targets)
    is_in_wrong_pool = pool_zone is not None and key.startswith("eu/") != (zone == pool_zone)
    is_above_ceiling = ceiling is not None and shard_count > ceiling
    return any(
        [is_deleted_or_parked, is_pinned_elsewhere, is_drained, is_in_wrong_pool, is_above_ceiling]
    )
