"""When a shard's strikes identify it as poison, so that the leader parks it.

`crash_exemption(suspect, peers, context)` and `failed_start_exemption` return the reason not to
park the shard, or None if it is poison. `peers` is the number of other shards with as many crashes,
and the context holds the namespace's totals. Executors are single letters, so `crashed(*"aba")` is
a shard that was in two crashes of a and one of b.

A strike is a crash or failed start that the shard was involved in. A restart in place returns all
shards to the same executor. Among the reasons, ONE_PLACE means that too few executors failed to
rule them out as the cause, CHANCE that the crashes could be coincidence, and OTHER_CRASHES that
most crashes did not involve the shard.

NOT_ALONE means that other shards were in as many crashes, OTHERS_FAIL that too many other shards
fail to start as well, and LIMIT that no more shards may be parked automatically.
"""

from collections import Counter
from dataclasses import replace

import pytest

from coordinator.core.model.shard import Marks, Shard, Strike, StrikeKind
from coordinator.core.state.poison import (
    ParkExemption,
    PoisonContext,
    crash_exemption,
    crashes_of,
    failed_start_exemption,
    failed_starts_of,
    is_storm,
    most_crashes,
    parked_max,
    scatter_threshold,
)


def crash_counts(*executors: str) -> Counter[str]:
    """All crashes in the namespace by executor, with or without the suspect."""
    return Counter(executors)


CONTEXT = PoisonContext(
    threshold=3,  # the strikes needed for a park
    shards=1000,
    parked=0,
    running=1000,
    failing=1,  # shards that are unassigned after a failed start
    executors=50,
    open_executors=3,  # executors that can receive shards
    crashes=crash_counts(*"abc"),
)


def with_strikes(strikes) -> Shard:
    return Shard(key="x", marks=Marks(strikes=tuple(strikes)))


def crashed(*executors: str, restarts_in_place: int = 0) -> Shard:
    """A shard with a crash on each executor. The last few can follow restarts in place."""
    fresh = len(executors) - restarts_in_place
    return with_strikes(
        Strike(kind=StrikeKind.CRASH, executor=executor, at_ms=at, is_fresh=at < fresh)
        for at, executor in enumerate(executors)
    )


def failed(*executors: str) -> Shard:
    """A shard with a failed start on each executor."""
    return with_strikes(
        Strike(kind=StrikeKind.FAILED_START, executor=executor, at_ms=0) for executor in executors
    )


def test_crashes_and_failed_starts_are_counted_separately() -> None:
    shard = with_strikes(crashed("a", "b").strikes + failed("c").strikes)
    assert (crashes_of(shard), failed_starts_of(shard)) == (2, 1)
    assert most_crashes([shard, crashed("a"), Shard(key="y")]) == 2
    assert most_crashes([]) == 0


def test_the_only_shard_that_was_in_every_crash_is_poison() -> None:
    assert crash_exemption(crashed("a", "b", "c"), peers=0, context=CONTEXT) is None


@pytest.mark.parametrize(
    ("suspect", "peers", "context", "reason"),
    [
        (crashed("a", "b"), 0, CONTEXT, ParkExemption.BELOW_THRESHOLD),
        (crashed("a", "b", "c"), 1, CONTEXT, ParkExemption.NOT_ALONE),
        (
            crashed("a", "b", "c"),
            0,
            replace(CONTEXT, crashes=crash_counts(*"abcdddd")),
            ParkExemption.OTHER_CRASHES,
        ),
        (crashed("a", "a", "a"), 0, CONTEXT, ParkExemption.ONE_PLACE),
        (crashed("a", "a", "a"), 0, replace(CONTEXT, executors=1), ParkExemption.ONE_PLACE),
        # a and b crashed as often without the shard as with it, which leaves only c as evidence.
        (
            crashed("a", "b", "c"),
            0,
            replace(CONTEXT, crashes=crash_counts(*"aabbc")),
            ParkExemption.ONE_PLACE,
        ),
        # Of 1,000 shards on ten executors, one is in three crashes by chance.
        (crashed("a", "b", "c"), 0, replace(CONTEXT, executors=10), ParkExemption.CHANCE),
        # A restart in place keeps the same shards together, so it is no new evidence.
        (crashed("a", "b", "c", restarts_in_place=2), 0, CONTEXT, ParkExemption.CHANCE),
        # At most 1 % of the 1,000 shards are parked automatically.
        (crashed("a", "b", "c"), 0, replace(CONTEXT, parked=10), ParkExemption.LIMIT),
    ],
)
def test_crash_exemptions(
    suspect: Shard, peers: int, context: PoisonContext, reason: ParkExemption
) -> None:
    assert crash_exemption(suspect, peers, context) is reason


def test_two_executors_need_14_crashes_for_1000_shards() -> None:
    # At most 0.1 healthy shards may be expected to match by chance. With one of 14 crashes missed,
    # that is 1000 * 14 / 2^13; with none missed, 1000 / 2^14.
    in_13_crashes = crashed(*"ab" * 6, "a")
    context = replace(CONTEXT, executors=2, crashes=crash_counts(*"ab" * 7))
    assert crash_exemption(in_13_crashes, peers=0, context=context) is ParkExemption.CHANCE
    assert crash_exemption(crashed(*"ab" * 7), peers=0, context=context) is None


def test_single_executor_counts_as_two() -> None:
    # With one executor left, the chance is computed as for two: 3 / 2^5 is just below 0.1.
    context = replace(CONTEXT, executors=1, shards=3, crashes=crash_counts(*"ababa"))
    assert crash_exemption(crashed(*"abab"), peers=0, context=context) is ParkExemption.CHANCE
    assert crash_exemption(crashed(*"ababa"), peers=0, context=context) is None


def test_unrelated_crashes_raise_chance_of_coincidence() -> None:
    # 100 / 10^3 is just at the limit of 0.1. A fourth crash makes a match four times as likely,
    # which a fleet of 50 executors still tolerates.
    suspect = crashed("a", "b", "c")
    context = replace(CONTEXT, shards=100, executors=10, crashes=crash_counts(*"abc"))
    assert crash_exemption(suspect, peers=0, context=context) is None
    assert (
        crash_exemption(suspect, peers=0, context=replace(context, crashes=crash_counts(*"abcd")))
        is ParkExemption.CHANCE
    )
    assert (
        crash_exemption(suspect, peers=0, context=replace(CONTEXT, crashes=crash_counts(*"abcd")))
        is None
    )


def test_a_shard_that_failed_on_every_executor_is_poison() -> None:
    assert failed_start_exemption(failed("a", "b", "c"), CONTEXT) is None
    assert failed_start_exemption(failed("a", "a", "a"), replace(CONTEXT, open_executors=1)) is None


def test_failed_starts_on_eight_of_fifty_executors_are_enough_to_park_a_shard() -> None:
    context = replace(CONTEXT, open_executors=50)
    assert failed_start_exemption(failed(*"abcdefg"), context) is ParkExemption.ONE_PLACE
    assert failed_start_exemption(failed(*"abcdefgh"), context) is None


@pytest.mark.parametrize(
    ("suspect", "context", "reason"),
    [
        (failed("a", "b"), CONTEXT, ParkExemption.BELOW_THRESHOLD),
        (failed("a", "a", "b"), CONTEXT, ParkExemption.ONE_PLACE),
        # Over 1 % of the shards fail, or over half as many as are running.
        (failed("a", "b", "c"), replace(CONTEXT, failing=11), ParkExemption.OTHERS_FAIL),
        (
            failed("a", "b", "c"),
            replace(CONTEXT, shards=4, failing=2, running=3),
            ParkExemption.OTHERS_FAIL,
        ),
        (failed("a", "b", "c"), replace(CONTEXT, shards=1, running=0), ParkExemption.OTHERS_FAIL),
        (failed("a", "b", "c"), replace(CONTEXT, parked=10), ParkExemption.LIMIT),
    ],
)
def test_failed_start_exemptions(
    suspect: Shard, context: PoisonContext, reason: ParkExemption
) -> None:
    assert failed_start_exemption(suspect, context) is reason


@pytest.mark.parametrize(
    ("least_crashed", "executors"), [(2, 1), (2, 2), (2, 4), (3, 5), (6, 12), (25, 50)]
)
def test_storm_needs_half_the_fleet_and_two_executors(least_crashed: int, executors: int) -> None:
    """In a storm, too many executors crash together for one shard to be the cause."""
    assert not is_storm(least_crashed - 1, executors)
    assert is_storm(least_crashed, executors)


def test_suspects_are_spread_out_one_crash_before_parking_but_not_before_two_crashes() -> None:
    """`scatter_threshold` maps the crashes that park a shard to those that separate suspects."""
    assert [scatter_threshold(threshold) for threshold in (2, 3, 5)] == [2, 2, 4]


def test_park_limit_is_one_percent_or_three() -> None:
    assert [parked_max(shards) for shards in (1, 300, 1000)] == [3, 3, 10]
