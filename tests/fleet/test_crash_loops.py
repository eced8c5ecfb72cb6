"""What workers that keep crashing cost their tenants, compared with hashing."""

import asyncio
from functools import partial

import pytest

from tests.fleet.incidents.play import play
from tests.fleet.incidents.scenes import bad_release, brief_crash_loop, crash_loop, poison_tenant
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


@pytest.mark.parametrize(("workers", "use"), [(4, 0.8), (2, 0.7)])
def test_a_full_pool_gets_its_workers_back_soon_after_their_last_crash(names, workers, use):
    incident = partial(brief_crash_loop, slots=range(workers // 2))
    outcome = play(incident, Setup(names=names, workers=workers, use=use, duration_s=360))
    assert outcome.ours.lost <= 0.06
    assert (min(outcome.final_counts), outcome.healthy_parked) == (6, set())


def test_a_pool_in_which_most_crash_does_not_wait_for_leases(names):
    incident = partial(bad_release, uptime_s=20, slots=(0, 1, 2))
    outcome = play(incident, Setup(names=names, duration_s=300))
    assert outcome.ours.lost <= 1.5 * outcome.hashing.lost
    assert (outcome.healthy_parked, outcome.double_owner_count) == (set(), 0)


def test_no_trial_clears_the_poison_tenant_of_two_workers(names):
    outcome = play(poison_tenant, Setup(names=names, workers=2))
    # With fixed names, balancing brings the last suspects together again, which delays the park.
    assert outcome.ours.lost < {"default": 0.9, "fixed": 1.05}[names] * outcome.hashing.lost
    assert outcome.healthy_parked == set()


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
