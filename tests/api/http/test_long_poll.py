"""The jitter of long-poll timeouts: a wait may end early by the fraction `JITTER`, never late.

To save wake-ups, waits also end together at multiples of `ALIGN_S` (0.1 s), while few polls are
open. A wait is aligned only if it may be shortened by that much. A wait of 5 s may end up to 0.31 s
early, but one of 1 s only 0.06 s.
"""

import asyncio
import math
import random

import pytest

from coordinator.api.http.long_poll import ALIGN_S, ALIGN_WAITERS_MAX, JITTER, LongPolls
from coordinator.core.tracking.admission.connection_budget import ConnectionBudget
from coordinator.store.watches import Watches

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.parametrize(
    ("wait_s", "open_polls", "are_aligned"),
    [(5.0, ALIGN_WAITERS_MAX, True), (5.0, ALIGN_WAITERS_MAX + 1, False), (1.0, 1, False)],
    ids=["few long waits", "too many waits", "short wait"],
)
async def test_waits_end_within_their_jitter_and_align_only_if_few_and_long(
    *, wait_s: float, open_polls: int, are_aligned: bool
):
    polls = LongPolls(Watches(), ConnectionBudget(20_000, 10_000), rng=random.Random(1))
    now = asyncio.get_running_loop().time
    polls.budget.polls = open_polls
    aligned_count = 0
    for _ in range(200):
        length_s = polls._jittered_s(wait_s)
        ends_at = now() + length_s
        assert wait_s * (1 - JITTER) <= length_s <= wait_s
        distance_to_multiple_s = abs(math.remainder(ends_at, ALIGN_S))
        aligned_count += distance_to_multiple_s < 0.02 * ALIGN_S
    # Without alignment, only about 4 % of the 200 waits would end this close to a multiple.
    assert (aligned_count > 150) is are_aligned
