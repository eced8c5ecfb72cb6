"""The phrases from which explanations of shard placements and balancing passes are built."""

from dataclasses import replace

from coordinator.core import messages
from coordinator.core.model.shard import Cause
from coordinator.core.planner import BlockedReason, Move, MoveReason, RejectionRule, StopReason


def test_every_enum_value_that_an_explanation_can_mention_has_a_message() -> None:
    # In order: why a plan makes no more moves, why the hottest executor is not relieved, why one
    # move was rejected, and why a shard moved.
    assert set(messages.STOPS) == set(StopReason)
    assert set(messages.BLOCKS) == set(BlockedReason)
    assert set(messages._REJECTIONS) == set(RejectionRule)
    assert set(messages._CAUSES) == set(Cause)


def test_a_plain_move_a_swap_and_the_move_of_an_idle_shard_each_have_a_description() -> None:
    plain = Move(
        key="s",
        source="a",
        target="b",
        load=1.0,
        reason=MoveReason.RELIEVE,
        gain=1.0,
        source_before=3.0,
        source_after=2.0,
        target_before=0.5,
        target_after=1.5,
    )
    # An executor's weight is its load or shard count, divided by its capacity.
    effect = "it takes a from 3 to 2 in weight and b from 0.5 to 1.5"
    assert messages.describe_move(plain) == effect
    extreme = replace(plain, source_before=12_345.0, source_after=0.000072)
    assert "from 12300 to 0.000072 in" in messages.describe_move(extreme)
    swap = replace(plain, reason=MoveReason.SWAP, swap_with="t")
    assert messages.describe_move(swap) == f"in exchange for t {effect}"
    # LEVEL_IDLE moves a shard with almost no load, to even out the numbers of shards.
    assert "piled up on a" in messages.describe_move(replace(plain, reason=MoveReason.LEVEL_IDLE))
