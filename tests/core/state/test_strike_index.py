"""`StrikeIndex` agrees with a scan of all shards, and keeps the leader's steps cheap.

The index holds the shards that have strikes, with counts for the poison rules. `update(shards, 1)`
adds records and `update(shards, -1)` removes them. A shard's `fate` is set if it is parked or being
retired.

A strike is a crash or failed start that a shard was involved in. The poison rules use strikes to
find and park shards that cause such failures.

Each test record is one of the shards s to v, with up to four strikes from executors a and b.
`scan_shards` defines what each query of the index must return. A shard is "in service" if it is
neither parked nor being retired.
"""

import sys
from collections import Counter
from types import FrameType

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.shard import Cause, Fate, Marks, Shard, ShardState, Strike, StrikeKind
from coordinator.core.model.types import CloseCause, NamespaceKind, Placement
from coordinator.core.state.strike_index import LISTED_CRASHES_MIN, StrikeIndex, crashes_of
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_without_executors
from tests.core.command_builders import NS

pytestmark = pytest.mark.long

strikes = st.lists(
    st.builds(
        Strike,
        kind=st.sampled_from(StrikeKind),
        executor=st.sampled_from(["a", "b"]),
        at_ms=st.integers(0, 2),
    ),
    max_size=4,
).map(tuple)
records = st.builds(
    Shard,
    key=st.sampled_from(["s", "t", "u", "v"]),
    state=st.sampled_from([ShardState.VACANT, ShardState.OWNED]),
    executor=st.sampled_from([None, "a", "b"]),
    cause=st.sampled_from([Cause.PLACED, Cause.FAILED]),
    marks=st.builds(
        Marks,
        reserved=st.sampled_from([None, "a"]),
        fate=st.sampled_from([None, Fate.PARKED, Fate.RETIRED]),
        strikes=strikes,
    ),
)


def scan_shards(shards: list[Shard]) -> dict[str, object]:
    """Compute the expected result of every index query directly from the records."""
    struck = [shard for shard in shards if shard.strikes]
    # Shards that wait for the leader to place them: unassigned, and not reserved for a restart.
    waiting = [s for s in struck if s.state is ShardState.VACANT and s.reserved is None]
    in_service = [shard for shard in struck if shard.fate is None]
    # One crash strikes many shards, so it is identified by its executor and time.
    crashes = {
        (strike.executor, strike.at_ms)
        for shard in struck
        for strike in shard.strikes
        if strike.kind is StrikeKind.CRASH
    }
    return {
        "keys": {shard.key for shard in struck},
        # The shards with strikes that executor a owns.
        "owned": {s.key for s in struck if s.executor == "a"},
        # For each n, the shards with exactly n crashes. The index lists keys only from
        # `LISTED_CRASHES_MIN` (2) crashes on, and a record here has at most four.
        "with_crashes": {
            n: {s.key for s in struck if crashes_of(s) == n} for n in (LISTED_CRASHES_MIN, 3, 4)
        },
        # For each n, the number of shards in service with at least n crashes.
        "at_least": [sum(crashes_of(s) >= n for s in in_service) for n in range(5)],
        # The same, counting also the shards with at least n failed starts.
        "suspected": [
            sum(max(crashes_of(s), len(s.strikes) - crashes_of(s)) >= n for s in in_service)
            for n in range(5)
        ],
        "waiting": len(waiting),
        # The highest number of crashes that any waiting shard has.
        "most_waiting": max(map(crashes_of, waiting), default=0),
        "crashes": len(crashes),
        "by_executor": Counter(executor for executor, _ in crashes),
        # The shards that are waiting because their last start failed.
        "failed": {s.key for s in waiting if s.cause is Cause.FAILED},
        "parked": sum(shard.fate is Fate.PARKED for shard in struck),
    }


def query_index(struck: StrikeIndex) -> dict[str, object]:
    """The index's own results, under the same names as in `scan_shards`."""
    return {
        "keys": set(struck),
        "owned": set(struck.owned("a")),
        "with_crashes": {n: set(struck.with_crashes(n)) for n in (LISTED_CRASHES_MIN, 3, 4)},
        "at_least": [struck.at_least(n) for n in range(5)],
        "suspected": [struck.suspected(n) for n in range(5)],
        "waiting": struck.waiting,
        "most_waiting": struck.most_waiting,
        "crashes": struck.crashes,
        "by_executor": struck.crashes_by_executor(),
        "failed": set(struck.failed),
        "parked": struck.parked,
    }


@given(st.lists(records, max_size=30))
def test_every_query_matches_a_scan_after_each_change_of_a_record(changes: list[Shard]) -> None:
    index, shards = StrikeIndex(), dict[str, Shard]()
    for record in changes:
        if record.key in shards:
            index.update([shards[record.key]], -1)
        shards[record.key] = record
        index.update([record], 1)
        assert query_index(index) == scan_shards(list(shards.values()))
    assert len(index) == sum(bool(shard.strikes) for shard in shards.values())
    # The index contains a key exactly if its shard has strikes.
    if "s" in shards:
        assert ("s" in index) == bool(shards["s"].strikes)
    # An index built from the final records is equal.
    fresh = StrikeIndex()
    fresh.update(shards.values(), 1)
    assert fresh == index
    # Removing all records leaves it empty.
    index.update(shards.values(), -1)
    assert index == StrikeIndex()
    # `tables` returns the index's internal collections of keys.
    assert not any(index.tables())
    # An index never equals an object of another type.
    assert index != shards


def calls_per_step_after_a_crash(shards: int) -> int:
    """Crash an executor that owns all shards but one, and count Python calls while they are placed.

    Returns the highest count among the leader's next three steps.
    """
    state = state_without_executors(kind=NamespaceKind.OPEN)
    for name in ("e1", "e2", "e3"):
        apply_ok(state, cmd.join(name))
    for first in range(0, shards, 1_000):
        keys = tuple(f"{number}" for number in range(first, first + 1_000))
        apply_ok(state, commands.DeclareShards(namespace=NS, keys=keys))
        # One shard keeps its owner, or the leader would first wait for more executors to join.
        placements = tuple(Placement(key, "e2" if key == "0" else "e1") for key in keys)
        apply_ok(
            state,
            commands.AssignShards(namespace=NS, placements=placements, cause=Cause.PLACED, at_ms=0),
        )
    close = commands.CloseIncarnation(
        namespace=NS,
        executor="e1",
        incarnation="e1-1",
        cause=CloseCause.EXPIRED,
        placements=(),
        at_ms=0,
        is_crash=True,
    )
    apply_ok(state, close)
    # An executor's shards are removed in batches, and its record goes with the last batch.
    while "e1" in namespace_of(state).executors:
        apply_ok(
            state,
            commands.ContinueRemoval(
                namespace=NS, executor="e1", incarnation="e1-1", placements=(), at_ms=0
            ),
        )
    # Each shard of e1 now has a strike and is unassigned (`placeable`).
    assert len(namespace_of(state).strikes) == len(namespace_of(state).placeable) == shards - 1
    controller, calls = Controller(state, 0.0), 0

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    most = 0
    for _ in range(3):
        calls = 0
        sys.setprofile(count)
        step = controller.step(state, 1.0, 0)
        sys.setprofile(None)
        most = max(most, calls)
        assert step.commands
        for command in step.commands:
            controller.record_outcome(command, apply_ok(state, command), state, 1.0)
    return most


def test_step_cost_is_independent_of_strike_count() -> None:
    """With a million shards, a scan in each step would exceed the election timeout."""
    # More than twice as many struck shards must cost less than 20 % more calls.
    assert calls_per_step_after_a_crash(9_000) < 1.2 * calls_per_step_after_a_crash(4_000)


def test_index_is_not_equal_to_other_types() -> None:
    assert StrikeIndex() != {}
