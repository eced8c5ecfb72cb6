"""An import of shards is sent in batches, but is checked as a whole and keeps pins and loads.

An import creates a namespace's shards from a list of records, and an export returns such a list.

A `ShardRecord` is one row of an import or export. Its `executor` is the preferred owner, for which
an unassigned shard waits. `LocalCluster` is an in-process coordinator on virtual time.
"""

import pytest

from shard_coordinator import ShardRecord, errors
from shard_coordinator.admin.transfer import operations
from shard_coordinator.testing import LocalCluster
from tests.client.admin.transfer.clusters import NAMESPACE, sender_with_hook
from tests.client.callback_log import CallbackLog


@pytest.mark.parametrize("target", ["e1", "absent"])
async def test_the_pins_of_an_import_are_checked_as_a_whole(target):
    """2,000 pins exceed the ceiling of 600 shards, so no batch of the import may be applied."""
    pins = [ShardRecord(str(number), pin=target) for number in range(2000)]
    async with (
        LocalCluster(policy={"max_shards_per_executor": 600}) as cluster,
        CallbackLog().new_executor(cluster.endpoints, NAMESPACE, "e1"),
    ):
        operator = cluster.operator()
        for dry_run in (True, False):
            with pytest.raises(errors.Conflict, match="600"):
                await operator.import_shards(NAMESPACE, pins, dry_run=dry_run)
        assert await operator.export_shards(NAMESPACE) == []


async def test_an_import_places_pinned_shards_before_others_can_fill_their_executor(monkeypatch):
    monkeypatch.setattr(operations, "BATCH_RECORDS", 2)
    rows = [*map(ShardRecord, range(4)), *(ShardRecord(key, pin="e1") for key in "abc")]
    async with (
        LocalCluster(policy={"max_shards_per_executor": 3}) as cluster,
        CallbackLog().new_executor(cluster.endpoints, NAMESPACE, "e1"),
    ):
        await cluster.settle()
        # The leader gets time to place each batch before the next arrives.
        send = sender_with_hook(cluster.operator(), before_request=lambda _: cluster.advance(1))
        for _ in range(2):  # a repeated import must not be refused, although e1 is full by then
            await operations.import_shards(send, NAMESPACE, rows, join_timeout_s=1, dry_run=False)
        # The pinned shards come last in `rows`, yet they got all three places on e1.
        assert cluster.owners() == dict.fromkeys("abc", "e1")


async def test_an_import_applies_nothing_if_a_later_batch_would_be_refused():
    async with LocalCluster(policy={"max_shards": 600}) as cluster:
        operator = cluster.operator()
        with pytest.raises(errors.RateLimited, match="601 new shards"):
            await operator.import_shards(NAMESPACE, [ShardRecord(key) for key in range(601)])
        with pytest.raises(errors.Invalid):  # the last key has a control character
            await operator.import_shards(
                NAMESPACE, [*map(ShardRecord, range(550)), ShardRecord("a\n")]
            )
        assert await operator.export_shards(NAMESPACE) == []


async def test_imported_loads_guide_placement_and_survive_an_election():
    log = CallbackLog()
    async with (
        LocalCluster() as cluster,
        log.new_executor(cluster.endpoints, NAMESPACE, "e1"),
        log.new_executor(cluster.endpoints, NAMESPACE, "e2"),
    ):
        operator = cluster.operator()
        await cluster.settle()
        # Executor e3 never joins, so this shard stays unassigned and keeps its imported record.
        waiting = ShardRecord("waiting", executor="e3", load=0.5)
        light = [ShardRecord(key, load=0.125) for key in "abc"]
        await operator.import_shards(
            NAMESPACE, [ShardRecord("heavy", executor="e1", load=0.75), *light, waiting]
        )
        await cluster.advance(5)
        # The three light shards together weigh less than "heavy", so they all avoid e1.
        assert cluster.owners() == {"heavy": "e1", "a": "e2", "b": "e2", "c": "e2"}
        await cluster.elect()
        assert waiting in await operator.export_shards(NAMESPACE)


LATER_MS = 4_000_000_000_000


@pytest.mark.parametrize(
    ("given", "changed"),
    [
        ({"parked": ""}, {}),
        ({"parked": "repair"}, {}),
        ({"parked": "unpaid"}, {"parked": "unpaid"}),
        ({"parked": "", "parked_until_ms": LATER_MS + 1}, {"parked_until_ms": LATER_MS + 1}),
        ({"pin": "e1"}, {}),
        ({"pin": "e2"}, {"pin": "e2"}),
        ({"pin": "e1", "pin_reason": "disk"}, {"pin_reason": "disk"}),
        ({"pin": "e1", "pin_until_ms": LATER_MS + 1}, {"pin_until_ms": LATER_MS + 1}),
        ({"pin": ""}, {"pin": None, "pin_reason": "", "pin_until_ms": None}),
    ],
)
async def test_an_omitted_reason_or_expiry_changes_nothing(given, changed):
    pin = {"pin": "e1", "pin_reason": "cache", "pin_until_ms": LATER_MS}
    before = pin | {"parked": "repair", "parked_until_ms": LATER_MS}
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        for fields in (before, given):
            await operator.import_shards(NAMESPACE, [ShardRecord("a", **fields)])
        [record] = await operator.export_shards(NAMESPACE)
        assert {name: getattr(record, name) for name in before} == before | changed


@pytest.mark.parametrize(
    "fields", [{"pin_reason": "cache"}, {"pin_until_ms": LATER_MS}, {"parked_until_ms": LATER_MS}]
)
async def test_an_exported_record_whose_pin_or_park_was_removed_is_imported(fields):
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.import_shards(NAMESPACE, [ShardRecord("a", **fields)])
        [record] = await operator.export_shards(NAMESPACE)
        assert (record.key, record.pin, record.parked) == ("a", None, None)


async def test_a_restore_keeps_the_newer_reason_of_a_park(tmp_path):
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.drain_shard(NAMESPACE, "a", reason="repair", create=True)
        await operator.save_backup(tmp_path / "backup")
        await operator.drain_shard(NAMESPACE, "a", reason="legal hold")
        await operator.restore_backup(tmp_path / "backup")
        assert (await operator.shard(NAMESPACE, "a")).parked == "legal hold"
