"""`RoutingTable`, a router's local copy of the shard owners.

It applies *snapshots* (the whole table) and *deltas* (the changes after a cursor). `apply` returns
whether it accepted the response. In a response, `owners` maps a key to `(executor, epoch)`, and
`moving` maps it to the target of its handoff.
"""

import sys
import threading

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shard_coordinator.protocol import RoutedExecutor, RoutingAnswer
from shard_coordinator.table import Owner, RoutingTable

E1 = RoutedExecutor("10.0.0.1:1", "h1", "z1")
E2 = RoutedExecutor("10.0.0.2:1", "h2", "z2")


def routing_response(kind, revision, cluster="c1", **parts):
    parts.setdefault("executors", {"e1": E1, "e2": E2})
    return RoutingAnswer(kind=kind, cursor=f"{cluster}:{revision}", **parts)


def table_at_revision_5():
    routing_table = RoutingTable()
    routing_table.apply(
        routing_response(
            "snapshot", revision=5, owners={"a": ("e1", 1), "b": ("e2", 2)}, parked=["p"]
        )
    )
    return routing_table


def test_an_owner_comes_with_its_address():
    assert table_at_revision_5().owner("a") == Owner(
        "a", "e1", epoch=1, address="10.0.0.1:1", host="h1", zone="z1"
    )
    assert table_at_revision_5().owner("unknown") is None
    assert len(table_at_revision_5()) == 2
    assert set(table_at_revision_5().owners()) == {"a", "b"}


def test_a_delta_changes_only_the_listed_shards():
    routing_table = table_at_revision_5()
    assert routing_table.apply(routing_response("delta", revision=6, owners={"a": ("e2", 3)}))
    assert routing_table.owner("a") == Owner(
        "a", "e2", epoch=3, address="10.0.0.2:1", host="h2", zone="z2"
    )
    assert routing_table.owner("b").epoch == 2


def test_a_moving_shard_shows_its_target():
    routing_table = table_at_revision_5()
    routing_table.apply(
        routing_response("delta", revision=6, owners={"a": ("e1", 1)}, moving={"a": "e2"})
    )
    assert (routing_table.owner("a").moving_to, routing_table.owner("a").moving_to_address) == (
        "e2",
        E2.address,
    )
    routing_table.apply(routing_response("delta", revision=7, owners={"a": ("e2", 3)}))
    assert routing_table.owner("a").moving_to is None


def test_removed_and_parked_shards_have_no_owner():
    routing_table = table_at_revision_5()
    routing_table.apply(routing_response("delta", revision=6, removed=["a"], parked=["b"]))
    assert routing_table.owner("a") is None
    assert routing_table.owner("b") is None
    assert routing_table.is_parked("b")
    assert routing_table.is_parked("p")
    routing_table.apply(
        routing_response("delta", revision=7, owners={"b": ("e1", 9)}, removed=["p"])
    )
    assert not routing_table.is_parked("b")
    assert not routing_table.is_parked("p")


def test_an_executor_that_changes_its_address_changes_it_for_all_its_shards():
    routing_table = table_at_revision_5()
    assert routing_table.owner("a").address == "10.0.0.1:1"
    routing_table.apply(
        routing_response("delta", revision=6, executors={"e1": RoutedExecutor("10.0.0.9:1")})
    )
    assert routing_table.owner("a").address == "10.0.0.9:1"
    assert routing_table.owner("b").address == "10.0.0.2:1"


def test_an_older_response_of_the_same_cluster_is_dropped():
    routing_table = table_at_revision_5()
    assert not routing_table.apply(routing_response("snapshot", revision=4, owners={}))
    assert not routing_table.apply(routing_response("delta", revision=4, owners={"a": ("e2", 0)}))
    assert routing_table.owner("a").executor == "e1"


def test_a_snapshot_of_another_cluster_replaces_the_table_and_a_delta_does_not():
    routing_table = table_at_revision_5()
    assert not routing_table.apply(
        routing_response("delta", revision=1, cluster="c2", owners={"a": ("e2", 9)})
    )
    assert routing_table.apply(
        routing_response("snapshot", revision=1, cluster="c2", owners={"a": ("e2", 9)})
    )
    assert routing_table.owners() == {
        "a": Owner("a", "e2", epoch=9, address="10.0.0.2:1", host="h2", zone="z2")
    }


def test_a_delta_before_the_first_snapshot_is_ignored():
    assert not RoutingTable().apply(routing_response("delta", revision=1, owners={"a": ("e1", 1)}))


def test_pruning_keeps_every_executor_that_owns_or_gets_a_shard():
    routing_table = table_at_revision_5()
    routing_table.apply(
        routing_response("delta", revision=6, owners={"b": ("e1", 3)}, moving={"b": "e2"})
    )
    # `prune` forgets unused executors. e2 is first a handoff target, and then nothing.
    routing_table.prune()
    assert set(routing_table._executors) == {"e1", "e2"}
    routing_table.apply(
        routing_response("delta", revision=7, executors={}, owners={"b": ("e1", 3)})
    )
    routing_table.prune()
    assert set(routing_table._executors) == {"e1"}
    assert routing_table.owner("b").address == "10.0.0.1:1"


def test_an_invalid_cursor_is_rejected():
    with pytest.raises(ValueError, match="not a cursor"):
        table_at_revision_5().apply(RoutingAnswer(kind="snapshot", cursor="7"))


KEYS = st.sampled_from("abcd")
# The new state of a shard. An owned one has an executor and perhaps a handoff target.
ROWS = st.one_of(
    st.tuples(st.just("owned"), st.sampled_from(["e1", "e2"]), st.sampled_from([None, "e1"])),
    st.tuples(st.just("parked")),
    st.tuples(st.just("gone")),
)


@settings(deadline=None)
@given(st.lists(st.tuples(KEYS, ROWS), max_size=30), st.data())
def test_any_sequence_of_deltas_equals_the_snapshot(changes, data):
    """Read a server's history at random revisions, and apply old responses again in between."""
    # `history[revision]` is the server's row for each key at that revision.
    owners, history = {}, [{}]
    for epoch, (key, row) in enumerate(changes, 1):
        owners = owners | {key: (*row, epoch)}
        history.append(owners)

    def read(after, revision):
        """Build the response at `revision`: a delta since `after`, or without it a snapshot."""
        # The row of an owned shard is ("owned", executor, handoff target, epoch).
        rows = history[revision]
        base = None if after is None else history[after]
        changed = {k: r for k, r in rows.items() if base is None or base.get(k) != r}
        owned = {k: r for k, r in changed.items() if r[0] == "owned"}
        return routing_response(
            "snapshot" if base is None else "delta",
            revision,
            owners={key: (executor, epoch) for key, (_, executor, _, epoch) in owned.items()},
            moving={key: target for key, (_, _, target, _) in owned.items() if target},
            parked=[k for k, r in changed.items() if r[0] == "parked"],
            removed=[k for k, r in changed.items() if r[0] == "gone" and base is not None],
        )

    routing_table, reads, applied_revision = RoutingTable(), [], None
    for revision in range(len(history)):
        # Skip revisions at random, but never the last.
        if not data.draw(st.booleans()) and revision < len(history) - 1:
            continue
        reads.append(read(applied_revision, revision))
        assert routing_table.apply(reads[-1])
        applied_revision = revision
        # A repeated older response must do no harm.
        routing_table.apply(data.draw(st.sampled_from(reads)))
    from_snapshot = RoutingTable()
    from_snapshot.apply(read(None, len(history) - 1))
    assert routing_table.owners() == from_snapshot.owners()
    assert [k for k in "abcd" if routing_table.is_parked(k)] == [
        k for k in "abcd" if from_snapshot.is_parked(k)
    ]


def test_owners_can_be_listed_while_another_thread_updates_them():
    routing_table = RoutingTable()
    routing_table.apply(
        routing_response("snapshot", revision=1, owners={str(key): ("e1", 1) for key in range(200)})
    )
    is_over = threading.Event()

    def apply_deltas():
        for revision in range(2, 400):
            routing_table.apply(
                routing_response("delta", revision, owners={f"new-{revision}": ("e2", revision)})
            )
        is_over.set()

    writer = threading.Thread(target=apply_deltas)
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        writer.start()
        while not is_over.is_set():
            assert len(routing_table.owners()) >= 200
    finally:
        sys.setswitchinterval(before)
        writer.join()
