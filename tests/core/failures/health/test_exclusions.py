"""The table of exclusions, and the executors that get no shards because of it."""

from math import inf

import pytest

from coordinator.core.failures.health.exclusions import BACKOFFS, DELAYS, Exclusions, Fault
from coordinator.core.placement.backoffs import backed_off
from tests.core.controller_world import NO_BALANCING, World


@pytest.mark.parametrize("fault", Fault)
def test_each_relapse_doubles_the_delay_up_to_a_limit_until_it_is_forgotten(fault):
    table, delays = Exclusions(), DELAYS[fault]
    for relapse in range(8):
        expected_s = min(delays.first_s * 2**relapse, delays.max_s)
        assert table.exclude(fault, "a", now=0.0).until == expected_s
        table.release(fault, "a", now=0.0)
        table.forget_old(delays.memory_s)
    table.forget_old(delays.memory_s + 1)
    assert table.exclude(fault, "a", now=0.0).until == delays.first_s


@pytest.mark.parametrize("fault", BACKOFFS)
def test_repeated_reports_of_one_incident_exclude_nobody(fault):
    table = Exclusions()
    for epoch in (1, 2):
        table.record_incident(fault, "a", "x", epoch, now=0.0)
    assert not table.active(fault)


def test_more_failures_during_the_delay_do_not_extend_it():
    table = Exclusions()
    for number in range(100):
        table.record_incident(Fault.FAILURES, "a", str(number), epoch=3, now=0.0)
    assert table.probe_at("a") == DELAYS[Fault.FAILURES].first_s


def world_with_incidents(fault, count):
    """The first `count` of three executors have had two incidents each."""
    world = World(policy=NO_BALANCING).run_until_settled()
    for name in list(world.executors)[:count]:
        for incident in "xy":
            world.soft_state.exclusions.record_incident(fault, name, incident, None, world.now)
    return world


def count_backed_off(world):
    return len(backed_off(world.namespace, world.soft_state, world.now))


@pytest.mark.parametrize(
    ("fault", "count", "excluded"),
    [(Fault.FAILURES, 2, 2), (Fault.FAILURES, 3, 0), (Fault.CRASHES, 1, 1), (Fault.CRASHES, 2, 0)],
)
def test_nobody_is_backed_off_if_all_fail_or_most_crash(fault, count, excluded):
    assert count_backed_off(world_with_incidents(fault, count).run_for(2)) == excluded


def test_a_backoff_ends_a_minute_after_a_probe_was_due():
    world = world_with_incidents(Fault.FAILURES, 1)
    assert count_backed_off(world.run_for(DELAYS[Fault.FAILURES].first_s + 58)) == 1
    assert count_backed_off(world.run_for(4)) == 0


def count_failed_probes(restart_every_s):
    """In one hour. Each fails at once."""
    table, probes = Exclusions(), 0
    table.exclude(Fault.FAILURES, "a", now=0.0)
    for now in range(1, 3600):
        if now % restart_every_s == 0:
            table.record_restart("a", "v1", now)
        if table.probe_at("a") <= now:
            probes += 1
            table.exclude(Fault.FAILURES, "a", now)
    return probes


@pytest.mark.parametrize(("every_s", "more"), [(1, 2), (10, 2), (45, 2), (300, 5), (700, 5)])
def test_an_executor_that_keeps_restarting_gets_few_more_probes(every_s, more):
    assert count_failed_probes(every_s) <= count_failed_probes(inf) + more


@pytest.mark.parametrize("fault", BACKOFFS)
def test_a_rollback_is_probed_at_once_even_after_a_restart_loop(fault):
    table = Exclusions()
    for now in range(10):
        table.exclude(fault, "a", now)
        table.record_restart("a", "bad", now)
    assert table.probe_at("a") > 100
    table.record_restart("a", "good", now=10)
    assert table.probe_at("a") == 10


def test_a_restart_during_a_probe_brings_another():
    table = Exclusions()
    table.exclude(Fault.FAILURES, "a", now=0).tested_at = 20
    table.record_restart("a", "", now=25)
    assert table.probe_at("a") == 25
