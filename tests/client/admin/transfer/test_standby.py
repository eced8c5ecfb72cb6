"""A standby cluster takes over executors from a primary cluster, on virtual time.

The standby cannot know which leases the primary cluster granted, so it must wait one lease before
it starts a shard, and must issue higher epochs. Usually it has restored a backup of the primary. A
test switches an executor over by setting `cluster` on its transport.

Each `LocalCluster` is an in-process coordinator with 10 s leases; `down()` stops it, and `owners()`
maps each key to its executor. `log.new_executor(...)` creates an executor. The log's `calls` list
the callbacks as `(executor, "start" or "stop", key)`, and `log.handles[executor, key]` is the
latest shard handle, with its epoch.

A *standby* is a second, independent cluster that replaces a lost primary. A *backup* is a file with
a cluster's namespaces and shards, and a *restore* loads it into a cluster.
"""

import contextlib

import pytest

from shard_coordinator.testing import LocalCluster
from tests.client.admin.transfer.clusters import NAMESPACE
from tests.client.callback_log import CallbackLog

LEASE_S = 10.0


class SwitchableTransport:
    """A transport that an operator points at another cluster, as a proxy would."""

    def __init__(self, cluster):
        self.cluster, self._primary_url = cluster, cluster.url

    async def request(self, method, url, **options):
        url = url.replace(self._primary_url, self.cluster.url)
        return await self.cluster.transport().request(method, url, **options)

    async def close(self):
        pass


@contextlib.asynccontextmanager
async def younger_cluster():
    """Yield a cluster with another ID than a new `LocalCluster`, and higher initial epochs."""
    async with LocalCluster() as cluster:
        await cluster.advance(5)
        # Losing the state founds a new cluster, whose epochs derive from the later clock.
        await cluster.forget()
        # Wait out the new cluster's claim window, which lasts one lease.
        await cluster.advance(1.1 * LEASE_S)
        yield cluster


@contextlib.asynccontextmanager
async def three_executors(cluster, log):
    """Run e1, e2 and e3 with one shard each, and yield their transports."""
    transports = {name: SwitchableTransport(cluster) for name in ("e1", "e2", "e3")}
    async with contextlib.AsyncExitStack() as stack:
        for name, transport in transports.items():
            executor = log.new_executor(cluster.endpoints, NAMESPACE, name, transport=transport)
            await stack.enter_async_context(executor)
        await cluster.place({"a": "e1", "b": "e2", "c": "e3"})
        yield transports


async def advance_and_assert_one_owner(cluster, log, seconds):
    """Advance time, and check every 0.1 s that no two executors may act on the same shard."""
    for _ in range(round(seconds * 10)):
        await cluster.advance(0.1)
        acting = [key for (_, key), shard in log.handles.items() if shard.may_act()]
        assert len(acting) == len(set(acting)), f"a shard has two owners: {acting}"


@pytest.mark.heavy
@pytest.mark.parametrize("has_election", [False, True])
async def test_a_standby_waits_one_lease_after_the_first_executor_arrives(tmp_path, has_election):
    log = CallbackLog()
    async with (
        LocalCluster() as primary,
        younger_cluster() as standby,
        three_executors(primary, log) as transports,
    ):
        await primary.operator().save_backup(tmp_path / "backup")
        await standby.operator().restore_backup(tmp_path / "backup")
        # Idle time before any executor arrives must not count as the wait.
        await standby.advance(3 * LEASE_S)
        callbacks_before = len(log.calls)
        primary.down()
        transports["e1"].cluster = transports["e2"].cluster = standby
        await advance_and_assert_one_owner(standby, log, seconds=3)
        if has_election:
            await standby.elect()
        await advance_and_assert_one_owner(standby, log, seconds=2 * LEASE_S)
        target = standby.owners()["c"]
        # e1 and e2 kept their shards. e3 never arrived, and stopped "c" before it started
        # elsewhere.
        assert log.calls[callbacks_before:] == [("e3", "stop", "c"), (target, "start", "c")]
        transports["e3"].cluster = standby  # so that it can leave


@pytest.mark.heavy
async def test_a_new_executor_on_a_standby_gets_shards_only_after_the_old_leases_end(tmp_path):
    log = CallbackLog()
    async with (
        LocalCluster() as primary,
        younger_cluster() as standby,
        three_executors(primary, log) as transports,
    ):
        await primary.operator().save_backup(tmp_path / "backup")
        await standby.operator().restore_backup(tmp_path / "backup")
        await standby.advance(3 * LEASE_S)
        primary.down()
        async with log.new_executor(standby.endpoints, NAMESPACE, "e4"):
            await advance_and_assert_one_owner(standby, log, seconds=1.2 * LEASE_S)
            assert standby.owners() == dict.fromkeys("abc", "e4")
        for transport in transports.values():  # so that they can leave
            transport.cluster = standby


async def test_a_standby_without_a_restore_also_waits_one_lease_and_issues_higher_epochs():
    log = CallbackLog()
    async with (
        LocalCluster() as standby,
        younger_cluster() as primary,
        three_executors(primary, log) as transports,
    ):
        await standby.declare("a", "b", "c")
        # The standby is the older cluster here, so its own epochs are below this one.
        old_epoch = log.handles["e3", "c"].epoch
        primary.down()
        transports["e1"].cluster = transports["e2"].cluster = standby
        await advance_and_assert_one_owner(standby, log, seconds=0.9 * LEASE_S)
        assert "c" not in standby.owners()  # e3 may still hold a lease from the primary
        await advance_and_assert_one_owner(standby, log, seconds=1.1 * LEASE_S)
        assert log.handles[standby.owners()["c"], "c"].epoch > old_epoch
        transports["e3"].cluster = standby  # so that it can leave


@pytest.mark.parametrize("is_in_service", [False, True], ids=["idle", "already running the shard"])
async def test_epochs_rise_after_a_restore_into_an_older_cluster(tmp_path, is_in_service):
    log = CallbackLog()
    async with LocalCluster() as older, contextlib.AsyncExitStack() as stack:
        async with younger_cluster() as lost, three_executors(lost, log):
            await lost.operator().save_backup(tmp_path / "backup")
            # These moves issue epochs that the backup does not know.
            for name in ("e2", "e3", "e1") * 3:
                await lost.move("a", name)
            old_epoch = (await lost.operator().shard(NAMESPACE, "a")).epoch
        if is_in_service:
            await stack.enter_async_context(log.new_executor(older.endpoints, NAMESPACE, "e4"))
            await older.declare("a")
        await older.operator().restore_backup(tmp_path / "backup")
        if not is_in_service:
            await stack.enter_async_context(log.new_executor(older.endpoints, NAMESPACE, "e4"))
        await older.advance(2 * LEASE_S)
        assert log.handles["e4", "a"].epoch > old_epoch
