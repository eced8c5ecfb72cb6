"""Workers that fail their health check, on the real kit and leader in virtual time."""

import pytest

from tests.fleet.incidents.setup import Setup
from tests.fleet.sick_workers import Sickness, draw, play

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.mark.parametrize("workers_per_host", [1, 4])
def test_tasks_leave_a_sick_worker_and_return_to_it_after_the_repair(workers_per_host):
    setup = Setup(use=0.6, workers_per_host=workers_per_host)
    result = play(Sickness(setup, count=1, length_s=60, election_at_s=30), has_check=True)
    assert result.counts_at_repair == [0, 8, 8, 8]
    assert result.final_counts == [6, 6, 6, 6]
    assert result.losses.lost < 0.25 * 30 / 160


@pytest.mark.parametrize("fails_fast", [False, True])
def test_a_busy_fleet_takes_only_the_tenants_that_it_has_capacity_for(fails_fast):
    sickness = Sickness(Setup(use=0.75), count=2, length_s=300, fails_fast=fails_fast)
    assert sorted(play(sickness, has_check=True).counts_at_repair)[2:] == [7, 7]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_a_check_costs_healthy_tenants_no_more_than_a_move(seed):
    without, with_check = (play(draw(seed), has_check=flag) for flag in (False, True))
    assert with_check.double_owner_count == 0
    assert with_check.losses.bystanders <= without.losses.bystanders + 0.01
    assert with_check.losses.lost <= without.losses.lost + 0.01
