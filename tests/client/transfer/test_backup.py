"""Saving and restoring backups, and importing shards, on a `LocalCluster` in virtual time.

A backup holds each namespace's policy, shards and operator actions. A restore adds them to the
cluster, and with `replace=True` also removes actions that the backup lacks. It returns the
*differences* that it applied, or with `dry_run` would apply. `ShardRecord(key, executor, load)` is
one shard of an export or import; its `parked` is the reason for parking, so even "" means parked.

`cluster.forget()` loses all of the coordinator's data, and `cluster.elect()` replaces the leader.
Backups and exports are read in pages from one copy of the state; a node keeps at most `READS_MAX`
such reads open.

`drain_shard` parks a shard and `undrain_shard` unparks it. `cluster.place({key: executor})` creates
shards and moves them to those executors. `log.new_executor(...)` creates an executor. The log's
`calls` list the callbacks as `(executor, "start" or "stop", key)`. `operations` holds the functions
behind the operator's methods; tests call them directly to intercept requests.
"""

import asyncio
import errno
import json
import os
from pathlib import Path

import pytest

from coordinator.api.http.paged_reads import IDLE_S, READS_MAX
from shard_coordinator import BadFile, ShardRecord, calls, errors, views
from shard_coordinator.testing import LocalCluster
from shard_coordinator.transfer import operations
from shard_coordinator.transfer.backup_file import read_backup, write_backup
from shard_coordinator.transfer.differences import Contents
from shard_coordinator.transfer.records import Backup, Page
from tests.client.callback_log import CallbackLog

VERSION_1_BACKUP = Path(__file__).parent / "version_1.backup"
"""Saved by the first version with backups. Never regenerate it."""
NS = "test"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "cluster.backup"


async def lose_everything(cluster):
    """Replace the cluster with an empty one, without the namespace that `forget` recreates."""
    await cluster.forget()
    await cluster.operator().delete_namespace(NS, force=True)


def send_with_hook(operator, before):
    """Return a request function for `operations` that awaits `before(call)` before each request."""

    async def send(call, timeout_s=None):
        await before(call)
        return await operator.connection.send(call, timeout_s=timeout_s or 10)

    return send


def numbered_records(count):
    return [ShardRecord(number) for number in range(count)]


async def test_a_version_1_backup_restores():
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        # The file holds the namespaces "tenants" and "sessions". Every value below comes from it,
        # including a cordon of the host h2.
        await operator.restore_backup(VERSION_1_BACKUP)
        assert await operator.export_shards("tenants") == [
            ShardRecord("acme", "e1", 0.5, pin="e1", pin_reason="cache"),
            ShardRecord("bad", parked="crashes"),
            ShardRecord("zoë/1", "e2", 0.25),
        ]
        assert (await operator.namespace("sessions")).shard_count == 2
        policy = (await operator.namespace("tenants")).policy
        assert (policy.lease_ttl_s, policy.mass_failure_hold_s) == (20, None)
        assert {d.target for d in await operator.drains("tenants")} == {"host/h1", "zone/west"}
        assert (await operator.balance("tenants")).paused
        async with CallbackLog().new_executor(cluster.endpoints, "tenants", "e9", host="h2"):
            await cluster.advance(1)
            assert (await operator.executor("tenants", "e9")).status == "cordoned"


def test_an_extra_byte_a_missing_line_a_truncation_or_a_flipped_bit_is_detected(file):
    valid = VERSION_1_BACKUP.read_bytes()
    lines = valid.splitlines(keepends=True)
    # An extra byte, and each line left out in turn.
    damaged = [valid + b"x", *(b"".join(lines[:n] + lines[n + 1 :]) for n in range(len(lines)))]
    # At every seventh byte, a truncation and a flipped bit.
    for at in range(0, len(valid), 7):
        damaged += [valid[:at], valid[:at] + bytes([valid[at] ^ (1 << at % 8)]) + valid[at + 1 :]]
    for data in damaged:
        file.write_bytes(data)
        with pytest.raises(BadFile):
            read_backup(file)


async def test_refused_restore_changes_nothing(file):
    async with LocalCluster(namespace="tenants", shard_count=3) as cluster:
        operator = cluster.operator()
        before = await operator.namespaces()
        file.write_bytes(VERSION_1_BACKUP.read_bytes().replace(b"crashes", b"crushes"))
        with pytest.raises(BadFile, match="damaged"):
            await operator.restore_backup(file)
        file.write_bytes(VERSION_1_BACKUP.read_bytes().replace(b'"version":1', b'"version":2'))
        with pytest.raises(BadFile, match="backup version 2"):
            await operator.restore_backup(file)
        # The backup's namespace of that name is open, and the cluster's is fixed.
        with pytest.raises(errors.Conflict, match="'tenants' exists"):
            await operator.restore_backup(VERSION_1_BACKUP)
        with pytest.raises(BadFile, match="no namespace 'typo'"):
            await operator.restore_backup(VERSION_1_BACKUP, namespaces=["typo"])
        await operator.restore_backup(VERSION_1_BACKUP, namespaces=["sessions"], dry_run=True)
        assert await operator.namespaces() == before


@pytest.mark.parametrize("is_lost", [False, True], ids=["live cluster", "after a state loss"])
async def test_running_executors_keep_their_shards_through_a_repeated_restore(file, is_lost):
    log = CallbackLog()
    async with (
        LocalCluster() as cluster,
        log.new_executor(cluster.endpoints, NS, "e1"),
        log.new_executor(cluster.endpoints, NS, "e2") as second,
    ):
        operator = cluster.operator()
        await cluster.place({"a": "e1", "b": "e2", "bad": "e1"})
        await operator.drain_shard(NS, "bad", reason="crashes")
        await operator.save_backup(file)
        await cluster.place({"a": "e2", "later": "e1"})
        await cluster.advance(3)
        callbacks, epoch = list(log.calls), second.running()["a"]
        if is_lost:
            await lose_everything(cluster)
        for _ in range(2):
            await operator.restore_backup(file)
            await cluster.advance(30)
        # No shard started or stopped, although the backup has an older placement.
        assert log.calls == callbacks
        assert cluster.owners() == {"a": "e2", "b": "e2", "later": "e1"}
        if is_lost:  # the shard gets a higher epoch without a restart
            assert second.running()["a"] > epoch
        else:
            assert second.running()["a"] == epoch


async def test_interrupted_restore_starts_nothing_and_can_be_repeated(file):
    async def fail(call):
        # Fail the request that would restore the parked shard "1".
        if b"crashes" in (call.body or b""):
            raise errors.Unreachable("cut off")

    log = CallbackLog()
    async with LocalCluster(shard_count=3) as cluster:
        operator = cluster.operator()
        await operator.drain_shard(NS, "1", reason="crashes")
        await operator.save_backup(file)
        await lose_everything(cluster)
        with pytest.raises(errors.Unreachable):
            await operations.restore(
                send_with_hook(operator, fail), read_backup(file)[0], dry_run=False
            )
        async with log.new_executor(cluster.endpoints, NS, "e1"):
            await cluster.elect()
            await cluster.advance(60)
            # The unfinished restore holds back all shards, even under a new leader.
            assert log.calls == []
            assert "restoring" in {hold.reason for hold in await operator.holds()}
            with pytest.raises(errors.Conflict, match="partly restored"):
                await operator.save_backup(file, force=True)
            await operator.restore_backup(file)
            await cluster.advance(30)
            # Shard "1" is parked again, and never started.
            assert sorted(log.calls) == [("e1", "start", "0"), ("e1", "start", "2")]


@pytest.mark.parametrize("is_same_cluster", [False, True])
async def test_epochs_end_above_those_of_the_backup(file, is_same_cluster):
    async with LocalCluster() as cluster, CallbackLog().new_executor(cluster.endpoints, NS, "e1"):
        operator = cluster.operator()
        await cluster.place({"a": "e1"})
        await operator.save_backup(file)
        saved, _ = read_backup(file)
        # Epochs derive from the clock at 2**20 per second, so this backup is ten minutes ahead.
        ahead = saved.next_epoch + (600 << 20)
        cluster_id = saved.cluster_id if is_same_cluster else "old"
        write_backup(file, Backup(cluster_id, saved.saved_at, ahead, saved.parts), force=True)
        summary = await operator.restore_backup(file)
        # The higher epochs are listed as a difference only for a backup of another cluster.
        lists_epochs = any("epochs" in change for change in differences_of(summary))
        assert lists_epochs == (not is_same_cluster)
        assert (await operator.shard(NS, "a")).epoch >= ahead


async def test_a_refused_or_failed_save_keeps_the_earlier_file(file, monkeypatch):
    def disk_full(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.save_backup(file)
        await cluster.declare("a")
        assert (await operator.save_backup(file)).shards == 1
        valid = file.read_bytes()
        await lose_everything(cluster)
        # The empty cluster must not overwrite the good backup.
        with pytest.raises(BadFile, match="may have lost its state"):
            await operator.save_backup(file)
        # `force` overrides that check, but then the disk is full.
        monkeypatch.setattr(os, "fsync", disk_full)
        with pytest.raises(OSError, match="No space"):
            await operator.save_backup(file, force=True)
    assert {path: path.read_bytes() for path in file.parent.iterdir()} == {file: valid}


@pytest.mark.parametrize("has_election", [False, True])
async def test_backup_shows_one_point_in_time(has_election):
    async def park_all_shards_once(call):
        # A page token ends with the page number, so this is in the middle of the read.
        if call.target.endswith("-2") and pending:
            pending.clear()
            await operator.import_shards(
                NS, [ShardRecord(r.key, parked="") for r in numbered_records(1300)]
            )
            if has_election:
                await cluster.elect()

    pending = [True]
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.import_shards(NS, numbered_records(1200))
        summary = (
            await operations.fetch_backup(send_with_hook(operator, park_all_shards_once))
        ).summary()
    assert not pending
    # The backup has none of the change, or all of it if an election made the read start again.
    assert (summary.shards, summary.parked) == ((1300, 1300) if has_election else (1200, 0))


async def test_largest_records_fit_the_body_limit(file):
    reason = "\x01" * 1024  # six bytes each in JSON
    records = [
        ShardRecord(f"{n:0256}", pin="e", pin_reason=reason, parked=reason) for n in range(120)
    ]
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.import_shards(NS, records)
        await operator.save_backup(file)
        await lose_everything(cluster)
        await operator.restore_backup(file)
        assert await operator.export_shards(NS) == records


async def test_paged_reads_are_repeatable_bounded_and_tied_to_their_path():
    async def get(path, page=None):
        call = calls.read(path, Page).with_query(page=page)
        return json.loads((await cluster.operator().connection.once(call, timeout_s=1)).body)

    async with LocalCluster(shard_count=2) as cluster:
        # Open as many unfinished reads as a node allows.
        for _ in range(READS_MAX):
            token = (await get("/v1/backup"))["next_page"]
        # A page can be read twice, but not under another path, and no further read can begin.
        assert await get("/v1/backup", token) == await get("/v1/backup", token)
        with pytest.raises(errors.Conflict):
            await get(f"/v1/namespaces/{NS}/export", token)
        with pytest.raises(errors.RateLimited):
            await get("/v1/backup")
        # Idle reads expire, which invalidates their tokens and makes room for new reads.
        await cluster.advance(IDLE_S + 1)
        with pytest.raises(errors.Conflict):
            await get("/v1/backup", token)
        assert (await get("/v1/backup"))["part"]["namespace"] == NS


async def test_unfinished_exports_do_not_block_a_backup(file):
    async with LocalCluster(shard_count=2) as cluster:
        operator = cluster.operator()
        export = calls.read(f"/v1/namespaces/{NS}/export", Page)
        for _ in range(READS_MAX):
            await operator.connection.once(export, timeout_s=1)
        started = cluster.now()
        assert (await operator.save_backup(file)).shards == 2
        assert cluster.now() - started < 1


def differences_of(summary):
    """Return the affected items by kind of change."""
    return {difference.change: difference.items for difference in summary.differences}


GOLD = views.Pool("gold", prefixes=("gold-",), labels={"tier": "gold"})


async def test_a_pin_that_contradicts_the_saved_policy_is_refused_or_replaced(file):
    async with LocalCluster() as cluster, CallbackLog().new_executor(cluster.endpoints, NS, "e1"):
        operator = cluster.operator()
        await cluster.place({"gold-1": "e1"})
        await operator.set_pool(NS, GOLD)
        await operator.save_backup(file)
        await operator.delete_pool(NS, "gold")
        # e1 lacks the pool's label, so this pin is possible only while the pool is deleted.
        await operator.pin_shard(NS, "gold-1", "e1", reason="")
        for dry_run in (True, False):
            with pytest.raises(errors.Conflict, match="'gold-1' would be in pool 'gold'"):
                await operator.restore_backup(file, dry_run=dry_run)
        for dry_run in (True, False):
            summary = await operator.restore_backup(file, dry_run=dry_run, replace=True)
            assert differences_of(summary) == {"add pools": ["gold"], "unpin": ["gold-1"]}
        assert (await operator.namespace(NS)).policy.pools == (GOLD,)
        assert (await operator.shard(NS, "gold-1")).pinned is None


async def test_a_pin_made_during_the_restore_does_not_drop_the_policy_silently(file):
    async with LocalCluster() as cluster, CallbackLog().new_executor(cluster.endpoints, NS, "e1"):
        operator = cluster.operator()
        await cluster.place({"gold-1": "e1"})
        await operator.set_pool(NS, GOLD)
        await operator.save_backup(file)
        await operator.delete_pool(NS, "gold")

        async def pin(call):
            # Pin the shard after the checks, just before the real write. Dry runs have a query.
            if call.method == "PUT" and not call.query:
                await operator.pin_shard(NS, "gold-1", "e1", reason="")

        with pytest.raises(errors.Conflict, match="unpin"):
            await operations.restore(
                send_with_hook(operator, pin), read_backup(file)[0], dry_run=False
            )


async def saved_state(operator):
    """Everything in a backup, except for times, owners and loads."""
    copy = await operations.fetch_backup(send_with_hook(operator, lambda _: asyncio.sleep(0)))
    return Contents.of(copy, copy.saved_at)


async def test_the_differences_predict_a_restore_into_a_live_cluster(file):
    log = CallbackLog()
    async with (
        LocalCluster(policy={"lease_ttl_s": 10}) as cluster,
        log.new_executor(cluster.endpoints, NS, "e1"),
    ):
        operator = cluster.operator()
        await cluster.place(dict.fromkeys("abcd", "e1"))
        await operator.drain_shard(NS, "a", reason="")
        await operator.pin_shard(NS, "b", "e1", reason="", expires_in_s=2)
        await operator.drain_host(NS, "h1", reason="")
        await operator.save_backup(file)
        # Make the cluster differ from the backup in every kind of record.
        await operator.undrain_shard(NS, "a")
        await operator.undrain_host(NS, "h1")
        await operator.retire_shard(NS, "c")
        await operator.set_pool(NS, GOLD)
        await operator.change_policy(NS, {"lease_ttl_s": 30})
        await cluster.place({"later": "e1"})
        await operator.drain_shard(NS, "d", reason="")
        await cluster.advance(5)
        before = await saved_state(operator)
        predicted = await operator.restore_backup(file, dry_run=True)
        # The pin of "b" has expired, so it is not restored. The newer park of "d" remains.
        assert differences_of(predicted) == {
            "change lease_ttl_s": ["30.0 -> 10.0"],
            "delete pools": ["gold"],
            "park": ["a"],
            "drain": ["host h1"],
            "create shards": ["c"],
        }
        harmless = [
            difference.change
            for difference in predicted.differences
            if not difference.is_destructive
        ]
        assert harmless == ["create shards"]
        # The dry run changed nothing, and the real run does what it predicted.
        assert await saved_state(operator) == before
        assert await operator.restore_backup(file) == predicted
        # `replace` also removes the newer park. After that, nothing differs.
        assert differences_of(await operator.restore_backup(file, replace=True)) == {
            "unpark": ["d"]
        }
        assert differences_of(await operator.restore_backup(file, replace=True)) == {}
        # A shard that is newer than the backup keeps running throughout.
        assert ("e1", "stop", "later") not in log.calls


@pytest.mark.parametrize(
    ("limit", "change"), [(2, "park"), (1, "add the saved shards and actions")]
)
async def test_a_namespace_in_its_claim_window_is_compared_only_if_it_is_small(
    file, monkeypatch, limit, change
):
    """Above the limit, the restore skips reading the 2 live shards and lists one general change."""
    monkeypatch.setattr(operations, "COMPARED_IN_RECOVERY_MAX", limit)
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        await operator.create_namespace("fixed", kind="fixed", shard_count=2)
        await operator.drain_shard("fixed", "1", reason="")
        await operator.save_backup(file)
        await operator.delete_namespace("fixed")
        await operator.create_namespace("fixed", kind="fixed", shard_count=2)
        (difference,) = (await operator.restore_backup(file)).differences
        assert (difference.change, difference.is_destructive) == (change, False)
        assert (await operator.shard("fixed", "1")).state == "parked"


@pytest.mark.parametrize("fails_after", [None, 1, 2, 3, 5, 7, 9])
async def test_replace_makes_a_standby_equal_to_the_backup(tmp_path, fails_after):
    """Restore an older backup, then a newer one with `replace`.

    The second restore is interrupted after `fails_after` writes, and repeated.
    """
    first, second = tmp_path / "first", tmp_path / "second"
    async with LocalCluster() as cluster:
        operator = cluster.operator()
        async with CallbackLog().new_executor(cluster.endpoints, NS, "e1"):
            await operator.import_shards(
                NS, [ShardRecord("a", pin="e1", parked=""), ShardRecord("deleted", parked="")]
            )
            await operator.drain_executor(NS, "e1", reason="", force=True)
            await operator.cordon_zone(NS, "west")
            await operator.drain_host(NS, "h1", reason="", expires_in_s=3600)
            await operator.pause_balance(NS, reason="")
            await operator.save_backup(first)
            # Reverse each action or change its expiry, and save the newer backup.
            await operator.undrain_shard(NS, "a")
            await operator.unpin_shard(NS, "a")
            await operator.retire_shard(NS, "deleted")
            await operator.undrain_executor(NS, "e1")
            await operator.uncordon_zone(NS, "west")
            await operator.undrain_host(NS, "h1")
            await operator.drain_host(NS, "h1", reason="")
            await operator.pause_balance(NS, reason="", expires_in_s=3600)
            await operator.save_backup(second)
            expected = await saved_state(operator)
        # The emptied cluster plays the standby.
        await lose_everything(cluster)
        await operator.restore_backup(first)
        writes = []

        async def fail(call):
            # Count the real writes. Dry runs have a query.
            if NS in call.path and call.method != "GET" and not call.query:
                writes.append(call)
            if len(writes) > fails_after:
                raise errors.Unreachable("cut off")

        if fails_after:
            with pytest.raises(errors.Unreachable):
                await operations.restore(
                    send_with_hook(operator, fail),
                    read_backup(second)[0],
                    dry_run=False,
                    replace=True,
                )
            await cluster.elect()
        await operator.restore_backup(second, replace=True)
        assert await saved_state(operator) == expected


@pytest.mark.parametrize("target", ["e1", "absent"])
async def test_the_pins_of_an_import_are_checked_as_a_whole(target):
    """2,000 pins exceed the ceiling of 600 shards, so no batch of the import may be applied."""
    pins = [ShardRecord(str(number), pin=target) for number in range(2000)]
    async with (
        LocalCluster(policy={"max_shards_per_executor": 600}) as cluster,
        CallbackLog().new_executor(cluster.endpoints, NS, "e1"),
    ):
        operator = cluster.operator()
        for dry_run in (True, False):
            with pytest.raises(errors.Conflict, match="600"):
                await operator.import_shards(NS, pins, dry_run=dry_run)
        assert await operator.export_shards(NS) == []


async def test_an_import_places_pinned_shards_before_others_can_fill_their_executor(monkeypatch):
    monkeypatch.setattr(operations, "BATCH_RECORDS", 2)
    rows = [*numbered_records(4), *(ShardRecord(key, pin="e1") for key in "abc")]
    async with (
        LocalCluster(policy={"max_shards_per_executor": 3}) as cluster,
        CallbackLog().new_executor(cluster.endpoints, NS, "e1"),
    ):
        await cluster.settle()
        # The leader gets time to place each batch before the next arrives.
        send = send_with_hook(cluster.operator(), lambda _: cluster.advance(1))
        for _ in range(2):
            await operations.import_shards(send, NS, rows, join_timeout_s=1, dry_run=False)
        # The pinned shards come last in `rows`, yet they got all three places on e1.
        assert cluster.owners() == dict.fromkeys("abc", "e1")


async def test_an_import_applies_nothing_if_a_later_batch_would_be_refused():
    async with LocalCluster(policy={"max_shards": 600}) as cluster:
        operator = cluster.operator()
        with pytest.raises(errors.RateLimited, match="601 new shards"):
            await operator.import_shards(NS, numbered_records(601))
        with pytest.raises(errors.Invalid):
            await operator.import_shards(NS, [*numbered_records(550), ShardRecord("a\n")])
        assert await operator.export_shards(NS) == []


async def test_imported_loads_guide_placement_and_survive_an_election():
    log = CallbackLog()
    async with (
        LocalCluster() as cluster,
        log.new_executor(cluster.endpoints, NS, "e1"),
        log.new_executor(cluster.endpoints, NS, "e2"),
    ):
        operator = cluster.operator()
        await cluster.settle()
        # Executor e3 never joins, so this shard stays unassigned and keeps its imported record.
        waiting = ShardRecord("waiting", executor="e3", load=0.5)
        light = [ShardRecord(key, load=0.125) for key in "abc"]
        await operator.import_shards(
            NS, [ShardRecord("heavy", executor="e1", load=0.75), *light, waiting]
        )
        await cluster.advance(5)
        # The three light shards together weigh less than "heavy", so they all avoid e1.
        assert cluster.owners() == {"heavy": "e1", "a": "e2", "b": "e2", "c": "e2"}
        await cluster.elect()
        assert waiting in await operator.export_shards(NS)


async def test_a_restore_after_leases_ended_returns_shards_to_their_owners_and_keeps_drains(file):
    log = CallbackLog()
    async with (
        LocalCluster() as cluster,
        log.new_executor(cluster.endpoints, NS, "e1"),
        log.new_executor(cluster.endpoints, NS, "e2") as second,
    ):
        operator = cluster.operator()
        await cluster.place({"a": "e2", "b": "e2"})
        async with log.new_executor(cluster.endpoints, NS, "e3"):
            await operator.drain_executor(NS, "e3", reason="disk")
            await operator.save_backup(file)
        await lose_everything(cluster)
        await cluster.advance(60)
        assert not second.running()
        await operator.restore_backup(file)
        await cluster.advance(30)
        assert second.running().keys() == {"a", "b"}
        assert [drain.target for drain in await operator.drains(NS)] == ["executor/e3"]


async def test_pools_and_ceilings_are_restored_and_override_a_saved_owner(file):
    pool = {"name": "gold", "prefixes": ["gold-"], "labels": {"tier": "gold"}}
    log = CallbackLog()
    async with LocalCluster(policy={"pools": [pool], "max_shards_per_executor": 1}) as cluster:
        operator = cluster.operator()
        await operator.import_shards(NS, [ShardRecord(key, "e1") for key in ("gold-1", "a", "b")])
        await operator.save_backup(file)
        await lose_everything(cluster)
        await operator.restore_backup(file)
        async with (
            log.new_executor(cluster.endpoints, NS, "e1"),
            log.new_executor(cluster.endpoints, NS, "e2", labels={"tier": "gold"}),
        ):
            await cluster.advance(30)
            # The backup names e1 for all three shards. The pool sends "gold-1" to e2, and the
            # ceiling lets e1 take only one of the others.
            assert cluster.owners()["gold-1"] == "e2"
            assert sorted(cluster.owners().values()) == ["e1", "e2"]
