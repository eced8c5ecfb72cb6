"""When a shard's strikes identify it as poison, so that the leader parks it.

Executors are single letters, so `shard_with_crashes("aba")` was in two crashes of a and one of b,
and `crashes=Counter("abc")` says that a, b and c have each crashed once in the namespace.
"""

from collections import Counter
from dataclasses import replace
from string import ascii_lowercase

import pytest

from coordinator.core.model.shard import Marks, Shard, Strike, StrikeKind
from coordinator.core.state.poison import (
    PoisonContext,
    crashes_of,
    failed_starts_of,
    is_poison,
    is_storm,
    most_crashes,
    parked_max,
    scatter_threshold,
)

CONTEXT = PoisonContext(
    threshold=3,  # the strikes needed for a park
    shards=1000,
    parked=0,
    executors=50,  # all executors; the more there are, the less likely a coincidence of crashes is
    crashes=Counter("abc"),
    series={name: name for name in ascii_lowercase},
)


def shard_with_strikes(strikes) -> Shard:
    return Shard(key="x", marks=Marks(strikes=tuple(strikes)))


def shard_with_crashes(executors: str, *, restarts_in_place: int = 0) -> Shard:
    """The last `restarts_in_place` crashes follow a restart that kept all shards together."""
    fresh_count = len(executors) - restarts_in_place
    return shard_with_strikes(
        Strike(
            kind=StrikeKind.CRASH, executor=executor, at_ms=number, is_fresh=number < fresh_count
        )
        for number, executor in enumerate(executors)
    )


def shard_with_failed_starts(executors: str) -> Shard:
    return shard_with_strikes(
        Strike(kind=StrikeKind.FAILED_START, executor=executor, at_ms=0) for executor in executors
    )


def test_crashes_and_failed_starts_are_counted_separately() -> None:
    shard = shard_with_strikes(
        shard_with_crashes("ab").strikes + shard_with_failed_starts("c").strikes
    )
    assert (crashes_of(shard), failed_starts_of(shard)) == (2, 1)
    assert most_crashes([shard, shard_with_crashes("a"), Shard(key="y")]) == 2
    assert most_crashes([]) == 0


def test_the_only_shard_that_was_in_every_crash_is_poison() -> None:
    assert is_poison(shard_with_crashes("abc"), CONTEXT)


@pytest.mark.parametrize(
    ("suspect", "context_changes"),
    [
        (shard_with_crashes("ab"), {}),  # below the threshold
        (shard_with_crashes("abc"), {"crashes": Counter("abcdddd")}),  # most were without it
        (shard_with_crashes("aaa"), {}),
        (shard_with_crashes("aaa"), {"executors": 1}),
        # a and b crashed as often without the shard as with it, which leaves only c as evidence.
        (shard_with_crashes("abc"), {"crashes": Counter("aabbc")}),
        # Of 1,000 shards on ten executors, one is in three crashes by chance.
        (shard_with_crashes("abc"), {"executors": 10}),
        # A restart in place keeps the same shards together, so it is no new evidence.
        (shard_with_crashes("abc", restarts_in_place=2), {}),
        # At most 1 % of the 1,000 shards are parked automatically.
        (shard_with_crashes("abc"), {"parked": 10}),
    ],
)
def test_weaker_evidence_is_not_enough(suspect: Shard, context_changes: dict) -> None:
    assert not is_poison(suspect, replace(CONTEXT, **context_changes))


def test_two_executors_need_14_crashes_for_1000_shards() -> None:
    # A shard is parked only if at most 0.1 healthy shards are expected to be in as many crashes by
    # chance. For 13 of 14 crashes, 1000 * 14 / 2^13 = 1.7 are, and for all, 1000 / 2^14 = 0.06.
    in_13_crashes = shard_with_crashes("ab" * 6 + "a")
    context = replace(CONTEXT, executors=2, crashes=Counter("ab" * 7))
    assert not is_poison(in_13_crashes, context)
    assert is_poison(shard_with_crashes("ab" * 7), context)


def test_single_executor_counts_as_two() -> None:
    # With one executor left, the chance is computed as for two: 3 / 2^5 is just below 0.1.
    context = replace(CONTEXT, executors=1, shards=3, crashes=Counter("ababa"))
    assert not is_poison(shard_with_crashes("abab"), context)
    assert is_poison(shard_with_crashes("ababa"), context)


def test_unrelated_crashes_raise_chance_of_coincidence() -> None:
    suspect = shard_with_crashes("abc")
    # 100 / 10^3 is just at the limit of 0.1.
    small_fleet = replace(CONTEXT, shards=100, executors=10)
    assert is_poison(suspect, small_fleet)
    # A fourth crash makes a match four times as likely, which only the larger fleet tolerates.
    small_fleet = replace(small_fleet, crashes=Counter("abcd"))
    large_fleet = replace(CONTEXT, executors=50, crashes=Counter("abcd"))
    assert not is_poison(suspect, small_fleet)
    assert is_poison(suspect, large_fleet)


@pytest.mark.parametrize(
    ("crashes_needed", "executors"), [(2, 1), (2, 2), (2, 4), (3, 5), (6, 12), (25, 50)]
)
def test_storm_needs_half_the_fleet_and_two_executors(crashes_needed: int, executors: int) -> None:
    """In a storm, too many executors crash together for one shard to be the cause."""
    assert not is_storm(crashes_needed - 1, executors)
    assert is_storm(crashes_needed, executors)


def test_suspects_are_spread_out_one_crash_before_parking_but_not_before_two_crashes() -> None:
    """`scatter_threshold` maps the crashes that park a shard to those that separate suspects."""
    assert [scatter_threshold(threshold) for threshold in (2, 3, 5)] == [2, 2, 4]


def test_park_limit_is_one_percent_or_three() -> None:
    assert [parked_max(shards) for shards in (1, 300, 1000)] == [3, 3, 10]
