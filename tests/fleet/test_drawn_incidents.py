"""A seeded sample of the drawn crash incidents. `python -m bench incidents` plays more."""

import pytest

from tests.fleet.incidents.draws import draw, loss_limit

SAMPLE = range(40, 60)


@pytest.mark.long
@pytest.mark.parametrize("seed", SAMPLE)
def test_a_drawn_incident_costs_about_what_it_costs_with_hashing(seed):
    outcome = draw(seed).play()
    assert outcome.ours.lost <= loss_limit(outcome), draw(seed)
    assert (outcome.healthy_parked, outcome.double_owner_count) == (set(), 0), draw(seed)


def test_the_sample_has_each_kind_of_incident():
    draws = [draw(seed) for seed in SAMPLE]
    assert {one.times is None for one in draws} == {False, True}
    assert {one.needs_tenants for one in draws} == {False, True}
    assert {one.crashing == one.setup.workers for one in draws} == {False, True}
    assert len({one.setup.names for one in draws}) == 2
    assert len({one.setup.restart_delays_s for one in draws}) == 2
    assert any(one.setup.use == 0.8 and one.uptime_s == 3 and one.times for one in draws)
