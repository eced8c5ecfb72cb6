"""`--wait` exits with the result of a drain. These run in virtual time, with real workers."""

import asyncio
import random

import pytest

from shard_coordinator import errors
from shard_coordinator.cli import hosts, waits
from shard_coordinator.cli.commands.executors import drain, undrain
from shard_coordinator.cli.invocation import Settings
from shard_coordinator.cli.session import Session
from shard_coordinator.testing import LocalCluster
from tests.fleet.maintenance import Service

HOST = {"name": None, "name_option": None, "hostname": "h1", "zone": None, "reason": "test"}
OPTIONS = {"expires_in_s": None, "force": False, "yes": False, "wait": True}


@pytest.mark.parametrize("all_namespaces", [False, True])
@pytest.mark.parametrize(
    ("change", "timeout_s", "status", "seconds", "text"),
    [
        ({}, 600, 0, range(1, 6), "drained, 2 of 2 moved"),
        ({"start_s": 20}, 600, 0, range(20, 26), "(2 starting)"),
        ({"start_s": 100}, 600, 0, range(60, 62), "2 moved shard(s) are still starting"),
        ({"is_database_down": True}, 600, 8, range(60, 62), "2 moved shard(s) fail"),
        ({"is_database_down": True}, 20, 8, range(19, 22), "(2 failing)"),
    ],
)
async def test_the_exit_status(*, change, timeout_s, status, seconds, text, all_namespaces, capsys):
    service = Service("test", "setup", tenants=4, fail_s=0.05)
    other = Service("other", "setup", tenants=0, fail_s=0.05)
    async with LocalCluster(shard_count=4, policy={"initial_hold_s": 2}) as cluster:
        await cluster.create_namespace("other")
        workers = [(service, "h1"), (service, "h2"), (other, "h1")]
        for one, host in workers:
            one.launch(cluster, host, random.Random(host))
        await asyncio.sleep(20)
        vars(service).update(change)
        session = Session(Settings(tuple(cluster.endpoints), "test"), cluster.operator())
        began_at, scope = cluster.now(), {"all_namespaces": all_namespaces, "timeout_s": timeout_s}

        assert await drain(session, **HOST, **OPTIONS, **scope) == status

        assert int(cluster.now() - began_at) in seconds
        output = capsys.readouterr().err
        assert text in output
        assert ("also runs executors of other" in output) != all_namespaces
        service.is_database_down = False
        (view,) = await session.operator.drains("test")
        assert await waits.wait_drained(session, view.id, 600) == 0
        assert await undrain(session, **HOST, wait=True, **scope) == 0
        assert not await session.operator.drains("other")
        await asyncio.gather(*(one.stop(host) for one, host in workers))


@pytest.mark.parametrize("cause", ["no longer drained", "was deleted"])
async def test_a_wait_for_a_host_fails_if_its_drain_vanishes(cause):
    services = [Service(name, "setup", tenants=4, fail_s=0.05) for name in ("test", "other")]
    async with LocalCluster(shard_count=4) as cluster:
        await cluster.create_namespace("other")
        for service in services:
            service.launch(cluster, "h1", random.Random(0))
        await asyncio.sleep(20)
        session = Session(Settings(tuple(cluster.endpoints)), cluster.operator())
        await session.fetch(hosts.change("h1", "drain", force=True))
        waiting = asyncio.create_task(waits.wait_host_drained(session, "h1", 600))
        await asyncio.sleep(5)
        if cause == "was deleted":
            await session.operator.delete_namespace("test", force=True)
        else:
            await session.operator.undrain_host("test", "h1")
        with pytest.raises(errors.Conflict, match=cause):
            await waiting
        await asyncio.gather(*(service.stop("h1") for service in services))
