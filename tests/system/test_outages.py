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
from tests.client.cli_run import run_shardctl
from tests.system.recorded_fleet import NAMESPACE, RecordedFleet, running_fleet
from tests.waiting import until

LEASE_S = 3.0
EXECUTORS = [f"executor-{number}" for number in range(1, 13)]
FAILING = EXECUTORS[:6]
GAUGE = f'shard_coordinator_mass_failure{{namespace="{NAMESPACE}"}}'
PAUSE_WARNING = "many executors are unresponsive and failover is paused"


async def shardctl(fleet, *args):
    common = ("--endpoints", ",".join(fleet.nodes.urls), "-n", NAMESPACE)
    return await asyncio.to_thread(run_shardctl, *common, *args)


async def read_mass_failure_gauges(fleet: RecordedFleet):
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


async def wait_for_mass_failure_state(fleet: RecordedFleet, expected: str) -> None:
    async def has_state():
        return (await fleet.operator.mass_failure(NAMESPACE)).state == expected

    await until(has_state, within_s=2 * LEASE_S)


async def failure_events(fleet: RecordedFleet):
    """Return the kinds of the events about mass failures and lost executors, oldest first."""
    page = await fleet.operator.events(NAMESPACE, limit=1000)
    return [
        event.kind
        for event in page.events
        if event.kind.startswith(("mass_failure", "executor_lost"))
    ]


async def owners_and_epochs(fleet: RecordedFleet):
    """Map each shard to its executor and epoch, as the coordinator records them."""
    return {
        view.key: (view.executor, view.epoch) async for view in fleet.operator.shards(NAMESPACE)
    }


@pytest.mark.slow
async def test_mass_failure_pauses_failover_until_executors_return_or_an_operator_proceeds(
    tmp_path,
):
    async with running_fleet(tmp_path, executors=12, has_routers=False, lease_s=LEASE_S) as fleet:
        await check_paused_executors_keep_their_shards(fleet)
        await check_dead_executors_fail_over_once_an_operator_proceeds(fleet)
        await asyncio.sleep(1.0)  # time for the new owners to start their shards
        tenures = fleet.tenures()
        assert overlaps(tenures) == []  # no shard ran on two executors at once
        # `epoch_faults` lists the successive tenures of a shard whose epoch did not grow. That is
        # valid only for a paused incarnation that resumed.
        for earlier, later in epoch_faults(tenures):
            assert earlier.incarnation == later.incarnation


async def check_paused_executors_keep_their_shards(fleet: RecordedFleet):
    # Six of twelve executors are paused for several leases, yet no shard moves.
    before = await owners_and_epochs(fleet)
    for name in FAILING:
        fleet.processes.send_signal(name, signal.SIGSTOP)
    await wait_for_mass_failure_state(fleet, "holding")
    await asyncio.sleep(2 * LEASE_S)
    assert await owners_and_epochs(fleet) == before

    # Metrics, events and the CLI all report it.
    assert await read_mass_failure_gauges(fleet) == ["1.0"] * 3  # set on all three nodes
    assert await failure_events(fleet) == ["mass_failure_raised"]
    warned = await shardctl(fleet, "cluster", "check")
    assert warned.status == 1  # a warning
    assert f"in {NAMESPACE}: {PAUSE_WARNING}" in warned.out
    result = await shardctl(fleet, "mass-failure", "status", "-o", "json")
    # The status counts the silent executors and all executors, and names the silent ones.
    assert result.json["silent"] == len(FAILING)
    assert result.json["total"] == len(EXECUTORS)
    assert result.json["executors"] == sorted(FAILING)

    # They return, one after the other, and nothing has moved.
    for name in FAILING:
        fleet.processes.send_signal(name, signal.SIGCONT)
        await asyncio.sleep(0.4)
    await wait_for_mass_failure_state(fleet, "none")
    await asyncio.sleep(1.0)  # time for a wrong failover to show
    assert await owners_and_epochs(fleet) == before
    assert await failure_events(fleet) == ["mass_failure_raised", "mass_failure_over"]
    assert await read_mass_failure_gauges(fleet) == ["0.0"] * 3


async def check_dead_executors_fail_over_once_an_operator_proceeds(fleet: RecordedFleet):
    before = await owners_and_epochs(fleet)
    earlier_events = await failure_events(fleet)
    # Kill the executors and then the leader. The alarm survives the election.
    for name in FAILING:
        await fleet.processes.kill(name)
    await wait_for_mass_failure_state(fleet, "holding")
    await fleet.nodes.kill(await fleet.nodes.wait_for_leader())
    await fleet.nodes.wait_until_ready(fleet.nodes.running)
    await asyncio.sleep(2 * LEASE_S)
    assert await owners_and_epochs(fleet) == before
    assert await read_mass_failure_gauges(fleet) == ["1.0"] * 2  # the two remaining nodes

    # An operator resumes failover.
    outcome = await shardctl(fleet, "mass-failure", "proceed", "--yes", "--reason", "rack 4 burnt")
    assert outcome.status == 0, outcome.err
    await wait_for_mass_failure_state(fleet, "none")
    after = await owners_and_epochs(fleet)
    assert {executor for executor, _ in after.values()} == set(EXECUTORS) - set(FAILING)
    unmoved = {key: (name, epoch) for key, (name, epoch) in before.items() if name not in FAILING}
    assert {key: after[key] for key in unmoved} == unmoved
    raised, proceeded, *later_events = (await failure_events(fleet))[len(earlier_events) :]
    assert (raised, proceeded) == ("mass_failure_raised", "mass_failure_proceeded")
    assert sorted(later_events) == ["executor_lost"] * len(FAILING) + ["mass_failure_over"]
    healthy = await shardctl(fleet, "cluster", "check")
    assert "mass_failure" not in healthy.out
    assert PAUSE_WARNING not in healthy.out
