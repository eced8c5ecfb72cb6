"""Mass failure with real processes: half of the executors fail, and an operator intervenes.

When many executors fall silent at once, the leader suspects the network and pauses failover (state
"holding"). It resumes when they return, or when an operator runs `shardctl mass-failure proceed`. A
tenure is one executor's run of one shard, from start to stop, as that executor recorded it.
"""

import asyncio
import signal

import aiohttp
import pytest

from coordinator.demo.ownership import epoch_faults, overlaps
from shard_coordinator._support.clock import lease_now_s
from tests.client.cli_run import run_shardctl
from tests.system.running import running

LEASE_S = 3.0
NAMES = [f"executor-{number}" for number in range(1, 13)]
FAILING = NAMES[:6]
GAUGE = 'shard_coordinator_mass_failure{namespace="flights"}'


async def shardctl(fleet, *args):
    common = ("--endpoints", ",".join(fleet.nodes.urls), "-n", "flights")
    return await asyncio.to_thread(run_shardctl, *common, *args)


async def gauges(fleet):
    """Return the mass-failure gauge of every reachable node."""
    values = []
    async with aiohttp.ClientSession() as session:
        for url in fleet.nodes.urls:
            try:
                async with session.get(f"{url}/metrics") as response:
                    text = await response.text()
            except aiohttp.ClientError:
                continue
            values += [
                line.rpartition(" ")[2] for line in text.splitlines() if line.startswith(GAUGE)
            ]
    return values


async def mass_failure_state(fleet):
    return (await fleet.operator.mass_failure("flights")).state


async def until_state(fleet, expected, timeout_s):
    deadline = lease_now_s() + timeout_s
    while (current := await mass_failure_state(fleet)) != expected:
        assert lease_now_s() < deadline, f"{current}, not {expected}"
        await asyncio.sleep(0.1)


async def failure_events(fleet):
    """Return the kinds of the events about mass failures and lost executors, oldest first."""
    page = await fleet.operator.events("flights", limit=1000)
    return [
        event.kind
        for event in page.events
        if event.kind.startswith(("mass_failure", "executor_lost"))
    ]


async def owners(fleet):
    """Map each shard to its executor and epoch, as the coordinator records them."""
    return {
        view.key: (view.executor, view.epoch) async for view in fleet.operator.shards("flights")
    }


@pytest.mark.slow
@pytest.mark.timeout(180)
async def test_mass_failure_pauses_failover_until_executors_return_or_an_operator_proceeds(
    tmp_path,
):
    async with running(tmp_path, executors=12, routers=False, lease_s=LEASE_S) as fleet:
        # Six of twelve executors are paused for several leases, yet no shard moves.
        before = await owners(fleet)
        for name in FAILING:
            fleet.processes.send_signal(name, signal.SIGSTOP)
        await until_state(fleet, "holding", 2 * LEASE_S)
        await asyncio.sleep(2 * LEASE_S)
        assert await owners(fleet) == before

        # Metrics, events and the CLI all report it.
        assert await gauges(fleet) == ["1.0"] * 3  # set on all three nodes
        assert await failure_events(fleet) == ["mass_failure_raised"]
        warned = await shardctl(fleet, "cluster", "check")
        assert warned.status == 1  # a warning
        assert "in flights: many executors are unresponsive and failover is paused" in warned.out
        result = await shardctl(fleet, "mass-failure", "status", "-o", "json")
        # The status counts the silent executors and all executors, and names the silent ones.
        assert result.json["silent"] == len(FAILING)
        assert result.json["total"] == len(NAMES)
        assert result.json["executors"] == sorted(FAILING)

        # They return, one after the other, and nothing has moved.
        for name in FAILING:
            fleet.processes.send_signal(name, signal.SIGCONT)
            await asyncio.sleep(0.4)
        await until_state(fleet, "none", 2 * LEASE_S)
        await asyncio.sleep(1.0)
        assert await owners(fleet) == before
        assert await failure_events(fleet) == ["mass_failure_raised", "mass_failure_over"]
        assert await gauges(fleet) == ["0.0"] * 3

        # Kill the executors and then the leader. The alarm survives the election.
        for name in FAILING:
            await fleet.processes.kill(name)
        await until_state(fleet, "holding", 2 * LEASE_S)
        await fleet.nodes.kill(await fleet.nodes.wait_for_leader())
        await fleet.nodes.wait_until_ready(fleet.nodes.running)
        await asyncio.sleep(2 * LEASE_S)
        assert await owners(fleet) == before
        assert await gauges(fleet) == ["1.0"] * 2  # the two remaining nodes

        # An operator resumes failover.
        outcome = await shardctl(
            fleet, "mass-failure", "proceed", "--yes", "--reason", "rack 4 burnt"
        )
        assert outcome.status == 0, outcome.err
        await until_state(fleet, "none", 2 * LEASE_S)
        after = await owners(fleet)
        assert {executor for executor, _ in after.values()} == set(NAMES) - set(FAILING)
        unmoved = {
            key: (name, epoch) for key, (name, epoch) in before.items() if name not in FAILING
        }
        assert {key: after[key] for key in unmoved} == unmoved
        # The first two events are those of the pause above.
        event_kinds = await failure_events(fleet)
        assert event_kinds[2:4] == ["mass_failure_raised", "mass_failure_proceeded"]
        assert sorted(event_kinds[4:]) == ["executor_lost"] * len(FAILING) + ["mass_failure_over"]
        healthy = await shardctl(fleet, "cluster", "check")
        assert "mass_failure" not in healthy.out

        await asyncio.sleep(1.0)
        tenures = fleet.tenures()
        assert overlaps(tenures) == []
        # Paused executors resumed at their old epochs, which is valid for the same incarnation.
        faults = epoch_faults(tenures)
        assert [(old, new) for old, new in faults if old.incarnation != new.incarnation] == []
