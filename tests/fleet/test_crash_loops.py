"""What workers that keep crashing cost their tenants, compared with hashing."""

import asyncio
from functools import partial

import pytest

from tests.fleet.incidents.play import play
from tests.fleet.incidents.scenes import bad_release, crash_loop
from tests.fleet.incidents.setup import Setup

pytestmark = [pytest.mark.long, pytest.mark.parametrize("names", ["default", "fixed"])]


def test_a_worker_that_crashes_at_once_costs_at_most_half_as_much_as_with_hashing(names):
    outcome = play(partial(bad_release, uptime_s=3), Setup(names=names, duration_s=180))
    assert outcome.ours.lost <= outcome.hashing.lost / 2
    assert outcome.double_owner_count == 0


def test_half_of_the_workers_are_avoided_if_the_others_have_room(names):
    incident = partial(bad_release, uptime_s=20, slots=(0, 1))
    outcome = play(incident, Setup(names=names, duration_s=300))
    assert outcome.ours.lost <= outcome.hashing.lost / 2
    assert outcome.double_owner_count == 0


def test_one_bad_host_gets_no_healthy_tenant_parked(names):
    outcome = play(crash_loop, Setup(names=names, duration_s=900))
    assert outcome.healthy_parked == set()
    assert outcome.ours.lost <= outcome.hashing.lost


def test_a_worker_that_works_between_crashes_is_used_if_the_others_have_no_room(names):
    outcome = play(crash_loop, Setup(names=names, use=0.85, duration_s=600))
    assert outcome.ours.lost <= 2 * outcome.hashing.lost


def test_elections_during_a_crash_loop_cost_little_and_get_no_tenant_parked(names):
    async def elect(fleet):
        for _ in range(2):
            await asyncio.sleep(100)
            await fleet.cluster.elect()

    setup = Setup(names=names, duration_s=300)
    outcome = play(partial(bad_release, uptime_s=3), setup, meanwhile=elect)
    assert outcome.ours.lost <= outcome.hashing.lost / 2
    assert (outcome.healthy_parked, outcome.double_owner_count) == (set(), 0)


@pytest.mark.parametrize(
    "options",
    [
        {"workers_per_host": 4},
        {"has_lock": False},
        {"pools": ("gold", ""), "use": 0.4},
        {"capacities": (1, 2), "use": 0.7},
    ],
    ids=lambda options: next(iter(options)),
)
def test_a_crashing_worker_is_avoided_in_other_fleets(names, options):
    outcome = play(partial(bad_release, uptime_s=6), Setup(names=names, duration_s=180, **options))
    assert outcome.ours.lost <= outcome.hashing.lost / 2
    assert (outcome.final_counts[0], outcome.healthy_parked) == (0, set())
