"""A second cluster takes over from the one whose backup it restored, on virtual time."""

import contextlib

import pytest

from shard_coordinator.testing import LocalCluster
from tests.client.fleet import CallbackLog

NS = "test"
LEASE_S = 10.0


class Redirect:
    """A transport that an operator points at another cluster, as a proxy would."""

    def __init__(self, cluster):
        self.cluster, self._first_url = cluster, cluster.url

    async def request(self, method, url, **options):
        url = url.replace(self._first_url, self.cluster.url)
        return await self.cluster.transport().request(method, url, **options)

    async def close(self):
        pass


@contextlib.asynccontextmanager
async def second_cluster():
    """A cluster with another id and a later start than a new `LocalCluster` has."""
    async with LocalCluster() as cluster:
        await cluster.advance(5)
        await cluster.forget()
        await cluster.advance(1.1 * LEASE_S)
        yield cluster


@contextlib.asynccontextmanager
async def three_executors(cluster, log):
    """Run e1, e2 and e3 with one shard each, and yield their transports."""
    routes = {name: Redirect(cluster) for name in ("e1", "e2", "e3")}
    async with contextlib.AsyncExitStack() as stack:
        for name, route in routes.items():
            executor = log.executor(cluster.endpoints, NS, name, transport=route)
            await stack.enter_async_context(executor)
        await cluster.place({"a": "e1", "b": "e2", "c": "e3"})
        yield routes


async def assert_one_owner(cluster, log, seconds):
    for _ in range(round(seconds * 10)):
        await cluster.advance(0.1)
        acting = [key for (_, key), shard in log.shards.items() if shard.may_act()]
        assert len(acting) == len(set(acting))


@pytest.mark.parametrize("has_election", [False, True])
async def test_a_standby_waits_one_lease_from_the_first_arrival(tmp_path, has_election):
    log = CallbackLog()
    async with (
        LocalCluster() as first,
        second_cluster() as standby,
        three_executors(first, log) as routes,
    ):
        await first.operator().save_backup(tmp_path / "backup")
        await standby.operator().restore_backup(tmp_path / "backup")
        await standby.advance(3 * LEASE_S)
        lines = len(log.lines)
        first.down()
        routes["e1"].cluster = routes["e2"].cluster = standby
        await assert_one_owner(standby, log, 3)
        if has_election:
            await standby.elect()
        await assert_one_owner(standby, log, 2 * LEASE_S)
        target = standby.owners()["c"]
        assert log.lines[lines:] == [("e3", "stop", "c"), (target, "start", "c")]
        routes["e3"].cluster = standby


async def test_a_new_process_on_a_standby_waits_too(tmp_path):
    log = CallbackLog()
    async with (
        LocalCluster() as first,
        second_cluster() as standby,
        three_executors(first, log) as routes,
    ):
        await first.operator().save_backup(tmp_path / "backup")
        await standby.operator().restore_backup(tmp_path / "backup")
        await standby.advance(3 * LEASE_S)
        first.down()
        async with log.executor(standby.endpoints, NS, "e4"):
            await assert_one_owner(standby, log, 1.2 * LEASE_S)
            assert standby.owners() == dict.fromkeys("abc", "e4")
        for route in routes.values():
            route.cluster = standby


async def test_a_standby_without_a_restore_admits_executors_after_one_lease():
    log = CallbackLog()
    async with (
        LocalCluster() as standby,
        second_cluster() as first,
        three_executors(first, log) as routes,
    ):
        await standby.declare("a", "b", "c")
        highest = log.shards["e3", "c"].epoch
        first.down()
        routes["e1"].cluster = routes["e2"].cluster = standby
        await assert_one_owner(standby, log, 2 * LEASE_S)
        assert log.shards[standby.owners()["c"], "c"].epoch > highest
        routes["e3"].cluster = standby


@pytest.mark.parametrize("is_in_service", [False, True])
async def test_epochs_rise_after_a_restore_into_an_older_cluster(tmp_path, is_in_service):
    log = CallbackLog()
    async with LocalCluster() as older, contextlib.AsyncExitStack() as stack:
        async with second_cluster() as lost, three_executors(lost, log):
            await lost.operator().save_backup(tmp_path / "backup")
            for name in ("e2", "e3", "e1") * 3:
                await lost.move("a", name)
            highest = (await lost.operator().shard(NS, "a")).epoch
        if is_in_service:
            await stack.enter_async_context(log.executor(older.endpoints, NS, "e4"))
            await older.declare("a")
        await older.operator().restore_backup(tmp_path / "backup")
        if not is_in_service:
            await stack.enter_async_context(log.executor(older.endpoints, NS, "e4"))
        await older.advance(2 * LEASE_S)
        assert log.shards["e4", "a"].epoch > highest
