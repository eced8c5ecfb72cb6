"""The demo's check that `shardctl shard inspect` explains every move that executors recorded.

A shard's latest move may be explained by the `why_here` text of its view, and any move by the
events in the view's history, newest first. `explanation` returns that text, which is empty if there
is none. Here shard "k" moves from executor a to b and then to c. A *tenure* is one executor running
one shard, from start to stop.
"""

from coordinator.demo.explanations import explanation, moves_of, unexplained
from coordinator.demo.ownership import tenures_of
from shard_coordinator.views import EventView, ShardView
from tests.demo.activities import activity

TENURES = tenures_of(
    [
        activity("start", "a", at=0.0, key="k", epoch=1),
        activity("stop", "a", at=9.0, key="k", epoch=1),
        activity("start", "b", at=10.0, key="k", epoch=2),
        activity("stop", "b", at=19.0, key="k", epoch=2),
        activity("start", "c", at=20.0, key="k", epoch=3),
    ]
)
MOVE_A_TO_B, MOVE_B_TO_C = moves_of(TENURES, since=0.0, until=100.0)


def move_event(source, target, *, detail="", reason=""):
    return EventView(id=1, shard="k", executor=source, target=target, detail=detail, reason=reason)


def inspected_shard(
    *history, executor="c", epoch=3, why_here="it was moved from b to balance the load"
):
    """The view of the shard after its last move. `history` has the newest event first."""
    return ShardView(
        key="k", executor=executor, epoch=epoch, why_here=why_here, history=list(history)
    )


def test_a_move_is_a_start_on_another_executor_within_the_period():
    assert [(move.source, move.target) for move in (MOVE_A_TO_B, MOVE_B_TO_C)] == [
        ("a", "b"),
        ("b", "c"),
    ]
    assert moves_of(TENURES, since=0.0, until=15.0) == [MOVE_A_TO_B]
    assert moves_of(TENURES, since=15.0, until=100.0) == [MOVE_B_TO_C]


def test_the_last_move_is_explained_by_the_current_placement_reason():
    assert explanation(MOVE_B_TO_C, inspected_shard()) == "it was moved from b to balance the load"
    # `why_here` covers only the last move, and this view has no events for the earlier one.
    assert unexplained([MOVE_A_TO_B, MOVE_B_TO_C], {"k": inspected_shard()}) == [MOVE_A_TO_B]


def test_an_earlier_move_is_explained_by_its_event():
    by_balancer = move_event("a", "b", detail="takes a from 3 to 2")
    assert explanation(MOVE_A_TO_B, inspected_shard(by_balancer)) == "takes a from 3 to 2"
    by_operator = move_event("a", "b", reason="maintenance")
    assert explanation(MOVE_A_TO_B, inspected_shard(by_operator)) == "maintenance"
    # An event explains nothing if it has no text, or if it is about another move.
    assert not explanation(MOVE_A_TO_B, inspected_shard(move_event("a", "b")))
    assert not explanation(
        MOVE_A_TO_B, inspected_shard(move_event("a", "c", detail="takes a from 3 to 2"))
    )


def test_a_missing_view_or_an_empty_reason_explains_nothing():
    assert not explanation(MOVE_B_TO_C, None)
    assert not explanation(MOVE_B_TO_C, inspected_shard(why_here=""))


def test_an_explanation_for_another_executor_or_epoch_does_not_count():
    assert not explanation(
        MOVE_B_TO_C, inspected_shard(why_here="it was moved from d to balance the load")
    )
    assert not explanation(MOVE_B_TO_C, inspected_shard(epoch=5))
    assert not explanation(MOVE_B_TO_C, inspected_shard(executor="b"))


def test_a_move_through_an_owner_that_never_started_the_shard_needs_both_events_in_order():
    # The shard went from b to "dead", which was lost before it started it, and from there to c.
    balanced, lost = (
        move_event("b", "dead", detail="balanced"),
        move_event("dead", "c", detail="lost"),
    )
    why_here = "dead was lost"
    assert (
        explanation(MOVE_B_TO_C, inspected_shard(lost, balanced, why_here=why_here))
        == "balanced; then lost"
    )
    assert not explanation(MOVE_B_TO_C, inspected_shard(balanced, lost, why_here=why_here))
    assert not explanation(MOVE_B_TO_C, inspected_shard(lost, why_here=why_here))
