"""A leader looks for a successor only if its confirmations have become slow, and not its loop."""

import pytest

from coordinator.core.tracking.admission.slow_leader_links import SlowLinks

# One second each: the lag of each of four ticks, and the duration of a confirmation.
FAST = (0.0, 0.002)
SLOW = (0.01, 0.6)


@pytest.mark.parametrize(
    ("seconds", "looks"),
    [
        pytest.param([FAST] * 10 + [SLOW] * 2, True, id="a congested link"),
        pytest.param([FAST] * 10 + [(0.2, 0.6)] + [SLOW] * 3, True, id="and one stall"),
        pytest.param([FAST] * 10 + [(0.15, 0.6)] * 20, False, id="bulk work"),
        pytest.param([FAST] * 10 + [(0.0, 0.25)] * 20, False, id="distant regions"),
        pytest.param([FAST, SLOW] * 20, False, id="lost packets"),
        pytest.param([FAST] + [SLOW] * 20, False, id="the traffic follows the leader"),
    ],
)
def test_only_an_idle_leader_that_became_slow_looks_for_a_successor(seconds, looks):
    links, now, verdicts = SlowLinks(0.0), 0.0, []
    for lag_s, round_s in seconds:
        for _ in range(4):
            now += 0.25
            verdicts.append(links.observe(lag_s, round_s, now))
    assert any(verdicts) is looks
