"""Every replicated field is either restored from a backup, or left out on purpose.

If you have added one, decide what a restore does with it, in an empty cluster and in a standby that
has served another fleet. Then list it here, and in docs/backup.md if users can notice it.
"""

import dataclasses
from typing import get_args, get_type_hints

from msgspec import Struct

from coordinator.core.commands import ImportedShard, RestoreRecords
from coordinator.core.model.jobs import JobRecord
from coordinator.core.model.policy import Policy
from coordinator.core.model.wakes import Wake
from coordinator.core.state_machine import ClusterImage
from shard_coordinator.testing import LocalCluster
from tests.client.admin.transfer.clusters import NAMESPACE, replace_with_empty_cluster

RESTORED = {
    "ClusterImage": "namespaces",
    "NamespaceImage": "info shards drains cordons temporary jobs park_ends wakes",
    "Wake": "at_ms used_ms jobs",
    "Namespace": "name kind shard_count policy pause",
    "Pause": "reason by since_ms until_ms",
    "Shard": "key marks",
    "Marks": "fate note pin pin_note pin_until_ms",
    "Drain": "id kind target reason by since_ms until_ms",
    "Cordon": "kind target reason by since_ms until_ms",
    "JobRecord": "job next_ms due_ms began_ms duration_ms error error_ms",
}
LEFT_OUT = {
    "saved in another form, which the other tests in this folder check": {
        "ClusterImage": "next_epoch",
        "NamespaceImage": "loads",
        "Shard": "executor",
        "Marks": "reserved",
    },
    "belongs to one cluster": {
        "ClusterImage": "cluster_id next_revision once moved former former_id format",
        "NamespaceImage": "revision events forgotten tenures forgotten_ms park_authors",
        "Namespace": "created_at_ms created_revision policy_version window is_restoring"
        " lease_bound_s import_wait_until_ms call_keys",
    },
    "describes executors, which join and report again": {
        "NamespaceImage": "executors closed reservations memory clean_stops never_started"
        " doubted_revision",
        "Wake": "is_final clean_revision repeats",
        "Namespace": "newest_version mass_failure backoff_marks unsaved",
        "Shard": "state epoch cause previous since_ms claimed_epoch",
        "Marks": "target is_warm overdue next_cause strikes",
    },
    "a drain's result, which a restored drain says that it lacks": {
        "NamespaceImage": "drained failure_marks",
        "Drain": "moved finished_ms serial lost is_restored",
    },
}


def listed(table):
    return {f"{kind}.{name}" for kind, names in table.items() for name in names.split()}


def replicated_fields(hint):
    """Yield the fields of a type, and of the types in its restored fields."""
    if hint is Policy:  # it is saved as a whole
        return
    if dataclasses.is_dataclass(hint) or (isinstance(hint, type) and issubclass(hint, Struct)):
        for name, inner in get_type_hints(hint).items():
            yield (path := f"{hint.__name__}.{name}")
            if path in listed(RESTORED):
                yield from replicated_fields(inner)
    for inner in get_args(hint):
        yield from replicated_fields(inner)


def restored_values(value):
    """Yield the path and value of each field in an image that is listed as restored."""
    kind = type(value).__name__
    for name in RESTORED[kind].split():
        field = getattr(value, name)
        items = sum(field.values(), ()) if isinstance(field, dict) and name == "jobs" else field
        items = tuple(wake for _, wake in items) if name == "wakes" else items
        items = tuple(items.items()) if isinstance(items, dict) else items
        for item in items if isinstance(items, tuple) else [items]:
            is_record = type(item).__name__ in RESTORED
            yield f"{kind}.{name}", is_record or item
            yield from restored_values(item) if is_record else ()


def test_every_replicated_field_is_restored_or_listed_as_left_out():
    assert {*replicated_fields(ClusterImage)} == listed(RESTORED).union(
        *map(listed, LEFT_OUT.values())
    )


async def test_the_fields_that_are_listed_as_restored_come_back(tmp_path):
    async with LocalCluster() as cluster:
        operator, action = cluster.operator(), {"reason": "test", "expires_in_s": 600}
        await cluster.create_namespace("fixed", shard_count=1)
        await operator.drain_host(NAMESPACE, "h1", **action)
        await operator.cordon_host(NAMESPACE, "h2", **action)
        await operator.pause_balance(NAMESPACE, **action)
        rows = (
            ImportedShard(key="a", pin="e1", pin_note="large", pin_until_ms=2 * 10**12),
            ImportedShard(key="b", park_note="broken", park_until_ms=2 * 10**12, is_temporary=True),
        )
        jobs = tuple((key, JobRecord("sync", 9, 2, 3, 4, "OSError", 1)) for key in ("a", "asleep"))
        wakes = (("asleep", Wake(2 * 10**12, 7)),)
        cluster._node.state.apply(
            RestoreRecords(
                namespace=NAMESPACE,
                shards=rows,
                drains=(),
                cordons=(),
                jobs=jobs,
                wakes=wakes,
                by="",
                at_ms=1,
            )
        )
        before = {*restored_values(cluster._node.state.image())}
        assert {path for path, value in before if value} == listed(RESTORED)
        await operator.save_backup(tmp_path / "backup")
        await replace_with_empty_cluster(cluster)
        await operator.restore_backup(tmp_path / "backup")
        assert {*restored_values(cluster._node.state.image())} == before
