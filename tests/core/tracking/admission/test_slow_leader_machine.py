"""A leader hands over only if its own machine has become too slow."""

import pytest

from coordinator.core.tracking.admission.slow_leader_machine import Starvation

# One second each: the cores used, the lag of the event loop, and how long heartbeats wait.
REST = (0.3, 0.0, 0.03)
STARVED = (0.1, 0.3, 0.8)


@pytest.mark.parametrize(
    ("seconds", "hands_over"),
    [
        pytest.param([REST] * 10 + [STARVED] * 3, True, id="a third of the CPU"),
        pytest.param([REST] * 10 + [(0.2, 0.2, 0.2)] * 100 + [STARVED], True, id="in two steps"),
        pytest.param([REST] * 10 + [(1.0, 0.3, 0.8)] * 20, False, id="bulk work"),
        pytest.param([REST] * 10 + [(0.1, 0.05, 0.8)] * 20, False, id="slow followers or disk"),
        pytest.param([REST] * 10 + [(0.2, 0.2, 0.2)] * 20, False, id="slow, but keeps up"),
        pytest.param(([REST] * 10 + [STARVED] * 2) * 3, False, id="short pauses"),
        pytest.param([REST] + [STARVED] * 20, False, id="the successor is as slow"),
    ],
)
def test_only_a_late_leader_with_less_cpu_than_usual_hands_over(seconds, hands_over):
    starvation, cpu_s, now, verdicts = Starvation(0.0, 0.0), 0.0, 0.0, []
    for cores, lag_s, wait_s in seconds:
        for _ in range(4):
            cpu_s, now = cpu_s + cores / 4, now + 0.25
            verdicts.append(starvation.observe(lag_s, wait_s, cpu_s, now))
    assert any(verdicts) is hands_over
