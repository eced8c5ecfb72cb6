"""`--wait` exits with the result of a drain. These run in virtual time, with real workers."""

import asyncio
import random

import pytest

from shard_coordinator import errors
from shard_coordinator.cli import hosts, waits
from shard_coordinator.cli.commands.executors import drain, undrain
from shard_coordinator.cli.drain_progress import DrainWait, describe_drain
from shard_coordinator.cli.invocation import Settings
from shard_coordinator.cli.session import Session
from shard_coordinator.testing import LocalCluster
from shard_coordinator.views import DrainView
from tests.fleet.maintenance import Service

HOST = {"name": None, "name_option": None, "hostname": "h1", "zone": None, "reason": "test"}
OPTIONS = {"expires_in_s": None, "force": False, "yes": False, "wait": True}


@pytest.mark.heavy
@pytest.mark.parametrize("all_namespaces", [False, True])
@pytest.mark.parametrize(
    ("change", "timeout_s", "status", "seconds", "text"),
    [
        ({}, 600, 0, range(1, 6), "drained, 2 of 2 moved"),
        ({"start_s": 20}, 600, 0, range(20, 26), "(2 starting)"),
        ({"start_s": 100}, 600, 0, range(60, 62), "2 moved shards are still starting"),
        ({"is_database_down": True}, 600, 8, range(60, 62), "2 moved shards fail"),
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


@pytest.mark.long
@pytest.mark.parametrize("all_namespaces", [False, True])
@pytest.mark.parametrize(
    ("change", "status", "text"),
    [
        ({"start_s": 80}, 0, "starting)"),
        ({"start_s": 200}, 6, "still starting: '"),
        ({"cut_off": {"h3"}}, 8, "executor h3 is backed off"),
    ],
)
async def test_the_exit_status_with_strict(change, status, text, all_namespaces, capsys):
    service = Service("test", "setup", tenants=8, fail_s=0.05)
    async with LocalCluster(shard_count=8, policy={"initial_hold_s": 2}) as cluster:
        for host in ("h1", "h2"):
            service.launch(cluster, host, random.Random(host))
        await asyncio.sleep(20)
        vars(service).update(change)
        service.launch(cluster, "h3", random.Random(0))
        await asyncio.sleep(0.5)
        session = Session(Settings(tuple(cluster.endpoints), "test"), cluster.operator())
        options = OPTIONS | {"all_namespaces": all_namespaces, "wait": False, "timeout_s": 100}

        assert await drain(session, **HOST, **options, strict=True) == status

        assert text in capsys.readouterr().err
        if status == 8:
            assert await drain(session, **HOST | {"hostname": "h3"}, **options, strict=True) == 0
        await asyncio.gather(*map(service.stop, ("h1", "h2", "h3")))


@pytest.mark.long
@pytest.mark.parametrize("is_strict", [False, True])
@pytest.mark.parametrize(
    ("fault", "plain", "strict"),
    [
        ("none", (0, 200), (0, 200)),
        ("slow_starts", (0, 200), (6, 202)),
        ("bad_host", (0, 200), (8, 409)),
        ("outage", (8, 409), (8, 409)),
        ("outage_with_shards_left", (6, 409), (6, 409)),
        ("pin", (6, 202), (6, 202)),
        ("kill", (7, 409), (7, 409)),
    ],
)
async def test_the_command_and_the_request_agree(fault, plain, strict, is_strict):
    service = Service("test", "setup", tenants=8, fail_s=0.05)
    policy = {"initial_hold_s": 2, "drain_in_flight": 1 if fault.endswith("left") else 64}
    async with LocalCluster(shard_count=8, policy=policy) as cluster:
        session = Session(Settings(tuple(cluster.endpoints)), cluster.operator())
        for host in ("h1", "h2"):
            service.launch(cluster, host, random.Random(host))
        await asyncio.sleep(20)
        service.is_database_down = fault.startswith("outage")
        if fault == "slow_starts":
            service.start_s = 200
        elif fault == "bad_host":
            service.cut_off = {"h3"}
        elif fault == "pin":
            await session.operator.pin_shard("test", min(service.working_on("h1")), "h1", reason="")
        elif fault == "kill":
            service.kill("h1")
        service.launch(cluster, "h3", random.Random(0))
        await asyncio.sleep(0.5)
        await session.fetch(hosts.change("h1", "drain"))
        url = f"{cluster.url}/v1/hosts/h1?wait=75s&strict={str(is_strict).lower()}"

        status, response = await asyncio.gather(
            waits.wait_host_drained(session, "h1", 75, is_strict=is_strict),
            cluster.transport().request("GET", url, headers={}, body=None, timeout_s=120),
        )

        await asyncio.gather(*map(service.stop, ("h1", "h2", "h3")))
    assert (status, response.status) == (strict if is_strict else plain)


async def test_strict_refuses_a_drain_without_a_result():
    with pytest.raises(errors.Conflict, match="no result"):
        DrainWait(600, is_strict=True).update(DrainView("d-1", state="drained", backed_off=[]))


def test_single_failures_are_mentioned():
    view = DrainView("d-1", state="drained", result="ok", shards_failed_once=3)
    assert describe_drain(view, [view]) == "drained (3 failed once)"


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
