"""The rig for incidents measures what it claims to, and its options reach the leader."""

import asyncio
from functools import partial

import pytest

from tests.fleet.incidents import scenes
from tests.fleet.incidents.fleet import BOOT_S
from tests.fleet.incidents.meter import WorkMeter
from tests.fleet.incidents.play import play
from tests.fleet.incidents.setup import KUBERNETES, Setup
from tests.fleet.incidents.worker import TENANT_START_S, Fault
from tests.fleet.process import NAMESPACE

small = partial(Setup, workers=2, tenants_each=2, duration_s=20)
crash_once = partial(scenes.crash_loop, uptime_s=(1, 1), times=1)


async def nothing(_fleet):
    pass


def test_the_meter_weights_time_by_the_served_share():
    meter = WorkMeter(now=10)
    meter.set_rates({"a": 1.0, "b": 0.5}, now=10)
    meter.set_rates({"a": 1.0}, now=14)
    assert meter.lost(["a"], now=20) == 0
    assert meter.lost(["b"], now=20) == pytest.approx(0.8)
    assert meter.lost(["a", "b"], now=20) == pytest.approx(0.4)


def test_hashing_loses_a_slot_for_each_delay_boot_and_start():
    incident = partial(scenes.crash_loop, uptime_s=(2, 2), times=2)
    hashing = play(incident, small(restart_delays_s=KUBERNETES)).hashing
    down_s = sum(KUBERNETES[:2]) + 2 * (BOOT_S + TENANT_START_S)
    assert hashing.worst == pytest.approx(down_s / 20)
    assert hashing.lost == pytest.approx(hashing.worst / 2)
    assert hashing.bystanders == 0


@pytest.mark.heavy
@pytest.mark.parametrize("names", ["default", "fixed"])
def test_a_crash_waits_for_the_lease_only_without_a_lock(names):
    with_lock = play(crash_once, small(names=names))
    without = play(crash_once, small(names=names, has_lock=False))
    assert 20 * with_lock.ours.worst < 5 < 20 * without.ours.worst
    assert with_lock.hashing == without.hashing
    assert with_lock.double_owner_count == without.double_owner_count == 0


def test_a_lost_link_to_the_nodes_costs_hashing_nothing():
    incident = partial(scenes.recurring_fault, fault=Fault.NO_LINK_TO_NODES, length_s=(15, 15))
    outcome = play(incident, small())
    assert outcome.hashing.lost == 0 < outcome.ours.lost


def test_demand_above_capacity_is_lost():
    async def check_the_survivor(fleet):
        await asyncio.sleep(19)
        assert list(fleet.workers[1].rates().values()) == pytest.approx([1 / 1.6] * 4)

    outcome = play(scenes.lost_machine, small(use=0.8), meanwhile=check_the_survivor)
    assert outcome.ours.bystanders > 0
    assert outcome.final_counts == [0, 4]


def test_the_options_reach_the_leader():
    async def check(fleet):
        await fleet.cluster.elect()
        await fleet.deploy(3, "v2")
        await asyncio.sleep(3)
        executors = await fleet.operator.executors(NAMESPACE)
        profiles = [(one.executor, one.host, one.capacity, one.version) for one in executors]
        assert sorted(profiles) == [
            ("h0-w0", "h0", 1, "v1"),
            ("h0-w1", "h0", 2, "v1"),
            ("h1-w2", "h1", 1, "v1"),
            ("h1-w3", "h1", 2, "v2"),
        ]
        assert fleet.workers[0].tenants == {"gold-0-0", "gold-0-1"}

    setup = small(
        workers=4,
        workers_per_host=2,
        names="fixed",
        states_version=True,
        use=0.4,
        capacities=(1, 2),
        pools=("gold", "", "", ""),
    )
    assert play(nothing, setup, meanwhile=check).hashing.lost == 0


def test_a_parked_tenant_is_recorded():
    async def park(fleet):
        await fleet.operator.drain_shard(NAMESPACE, "tenant-0-0", reason="test")

    assert play(nothing, small(), meanwhile=park).healthy_parked == {"tenant-0-0"}


def test_an_error_in_the_incident_fails_the_run():
    with pytest.raises(KeyError):
        play(partial(scenes.hung_tasks, slot=7), small())
