"""The demo's check that `shardctl shard inspect` explains every move that executors recorded.

A shard's latest move may be explained by the `why_here` text of its view, and any move by the
events in the view's history, newest first. Here shard "k" moves from a to b (`FIRST`) and then to c
(`LAST`). A tenure is one executor running one shard, from start to stop.
"""

from coordinator.demo.explanations import explanation, moves_of, unexplained
from coordinator.demo.ownership import Activity, tenures_of
from shard_coordinator.views import EventView, ShardView


def activity(kind, at, executor, epoch):
    return Activity(kind, at, executor, "1", "k", epoch, at + 3.0)


TENURES = tenures_of(
    [
        activity("start", 0.0, "a", 1),
        activity("stop", 9.0, "a", 1),
        activity("start", 10.0, "b", 2),
        activity("stop", 19.0, "b", 2),
        activity("start", 20.0, "c", 3),
    ]
)
FIRST, LAST = moves_of(TENURES, 0.0, 100.0)


def event(source, target, *, detail="", reason=""):
    return EventView(1, shard="k", executor=source, target=target, detail=detail, reason=reason)


def view(*history, executor="c", epoch=3, why_here="it was moved from b to balance the load"):
    """What inspecting the shard returns after its last move."""
    return ShardView("k", executor, epoch=epoch, why_here=why_here, history=list(history))


def test_a_move_is_a_start_on_another_executor_within_the_period():
    assert [(move.source, move.target) for move in (FIRST, LAST)] == [("a", "b"), ("b", "c")]
    assert moves_of(TENURES, 0.0, 15.0) == [FIRST]
    assert moves_of(TENURES, 15.0, 100.0) == [LAST]


def test_the_last_move_is_explained_by_the_current_placement_reason():
    assert explanation(LAST, view()) == "it was moved from b to balance the load"
    assert unexplained([FIRST, LAST], {"k": view()}) == [FIRST]


def test_an_earlier_move_is_explained_by_its_event():
    assert (
        explanation(FIRST, view(event("a", "b", detail="takes a from 3 to 2")))
        == "takes a from 3 to 2"
    )
    assert explanation(FIRST, view(event("a", "b", reason="an operator's"))) == "an operator's"
    assert not explanation(FIRST, view(event("a", "b")))
    assert not explanation(FIRST, view(event("a", "c", detail="takes a from 3 to 2")))


def test_an_explanation_for_another_executor_or_epoch_does_not_count():
    assert not explanation(LAST, None)
    assert not explanation(LAST, view(why_here=""))
    assert not explanation(LAST, view(why_here="it was moved from d to balance the load"))
    assert not explanation(LAST, view(epoch=5))
    assert not explanation(LAST, view(executor="b"))


def test_a_move_through_an_owner_that_never_started_the_shard_needs_both_events_in_order():
    balanced, lost = event("b", "dead", detail="balanced"), event("dead", "c", detail="lost")
    why_here = "dead was lost"
    assert explanation(LAST, view(lost, balanced, why_here=why_here)) == "balanced; then lost"
    assert not explanation(LAST, view(balanced, lost, why_here=why_here))
    assert not explanation(LAST, view(lost, why_here=why_here))
