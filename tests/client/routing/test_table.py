"""`RoutingTable`, a router's local copy of the shard owners.

It applies *snapshots* (the whole table) and *deltas* (the changes after a cursor). `apply` returns
whether it accepted the response. In a response, `owners` maps a key to `(executor, epoch)`, and
`moving` maps it to the target of its handoff.
"""

import sys
import threading
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shard_coordinator.routing.table import Owner, RoutingTable
from shard_coordinator.wire.protocol import Cursor, RoutedExecutor, RoutingAnswer

E1 = RoutedExecutor("10.0.0.1:1", "h1", "z1")
E2 = RoutedExecutor("10.0.0.2:1", "h2", "z2")


def snapshot(revision, cluster_id="c1", kind="snapshot", **fields):
    fields.setdefault("executors", {"e1": E1, "e2": E2})
    return RoutingAnswer(kind=kind, cursor=f"{cluster_id}:{revision}", **fields)


def delta(revision, **fields):
    return snapshot(revision, kind="delta", **fields)


def owner_on(executor, key, epoch):
    location = {"e1": E1, "e2": E2}[executor]
    return Owner(key, executor, epoch, location.address, location.host, location.zone)


@pytest.fixture
def table():
    """A table at revision 5 of the cluster "c1"."""
    table = RoutingTable()
    table.apply(snapshot(revision=5, owners={"a": ("e1", 1), "b": ("e2", 2)}, parked=["p"]))
    return table


def test_an_owner_comes_with_its_address(table):
    assert table.owner("a") == Owner("a", "e1", epoch=1, address="10.0.0.1:1", host="h1", zone="z1")
    assert table.owner("unknown") is None
    assert len(table) == 2
    assert set(table.owners()) == {"a", "b"}


def test_a_delta_changes_only_the_listed_shards(table):
    assert table.apply(delta(revision=6, owners={"a": ("e2", 3)}))
    assert table.owner("a") == owner_on("e2", key="a", epoch=3)
    assert table.owner("b").epoch == 2


def test_a_moving_shard_shows_its_target(table):
    table.apply(delta(revision=6, owners={"a": ("e1", 1)}, moving={"a": "e2"}))
    assert table.owner("a").moving_to == "e2"
    assert table.owner("a").moving_to_address == E2.address
    table.apply(delta(revision=7, owners={"a": ("e2", 3)}))
    assert table.owner("a").moving_to is None


def test_removed_and_parked_shards_have_no_owner(table):
    table.apply(delta(revision=6, removed=["a"], parked=["b"]))
    assert table.owner("a") is None
    assert table.owner("b") is None
    assert table.is_parked("b")
    assert table.is_parked("p")
    table.apply(delta(revision=7, owners={"b": ("e1", 9)}, removed=["p"]))
    assert not table.is_parked("b")
    assert not table.is_parked("p")


def test_an_executor_that_changes_its_address_changes_it_for_all_its_shards(table):
    table.apply(delta(revision=6, owners={"c": ("e1", 3)}))
    assert table.owner("a").address == table.owner("c").address == E1.address
    table.apply(delta(revision=7, executors={"e1": RoutedExecutor("10.0.0.9:1")}))
    assert table.owner("a").address == table.owner("c").address == "10.0.0.9:1"
    assert table.owner("b").address == E2.address


def test_an_older_response_of_the_same_cluster_is_dropped(table):
    assert not table.apply(snapshot(revision=4, owners={}))
    assert not table.apply(delta(revision=4, owners={"a": ("e2", 0)}))
    assert table.owner("a").executor == "e1"


def test_a_snapshot_of_another_cluster_replaces_the_table_and_a_delta_does_not(table):
    assert not table.apply(delta(revision=1, cluster_id="c2", owners={"a": ("e2", 9)}))
    assert table.apply(snapshot(revision=1, cluster_id="c2", owners={"a": ("e2", 9)}))
    assert table.owners() == {"a": owner_on("e2", key="a", epoch=9)}


def test_a_delta_before_the_first_snapshot_is_ignored():
    assert not RoutingTable().apply(delta(revision=1, owners={"a": ("e1", 1)}))


def test_pruning_keeps_every_executor_that_owns_or_gets_a_shard(table):
    # e2 loses its only shard, but is the target of a handoff.
    table.apply(delta(revision=6, owners={"b": ("e1", 3)}, moving={"b": "e2"}))
    table.prune()
    assert set(table._executors) == {"e1", "e2"}
    # The handoff is aborted, so nothing refers to e2, and `prune` forgets it.
    table.apply(delta(revision=7, executors={}, owners={"b": ("e1", 3)}))
    table.prune()
    assert set(table._executors) == {"e1"}
    assert table.owner("b").address == E1.address


def test_an_invalid_cursor_is_rejected(table):
    with pytest.raises(ValueError, match="not a cursor"):
        table.apply(RoutingAnswer(kind="snapshot", cursor="7"))


class Row(NamedTuple):
    """What the server knows of a shard. The last three fields matter only if it is owned."""

    state: str
    executor: str
    moving_to: str | None
    epoch: int = 0


KEYS = ["a", "b", "c", "d"]
ROWS = st.builds(
    Row,
    state=st.sampled_from(["owned", "parked", "removed"]),
    executor=st.sampled_from(["e1", "e2"]),
    moving_to=st.sampled_from([None, "e1"]),
    epoch=st.just(0),  # the test numbers the changes
)


def server_response(history, revision, *, after):
    """Return the delta between two revisions, or a snapshot if `after` is None."""
    known = {} if after is None else history[after]
    changed = {key: row for key, row in history[revision].items() if row != known.get(key)}
    owned = {key: row for key, row in changed.items() if row.state == "owned"}
    fields = {
        "owners": {key: (row.executor, row.epoch) for key, row in owned.items()},
        "moving": {key: row.moving_to for key, row in owned.items() if row.moving_to},
        "parked": [key for key, row in changed.items() if row.state == "parked"],
    }
    if after is None:
        return snapshot(revision, **fields)
    removed = [key for key, row in changed.items() if row.state == "removed"]
    return delta(revision, removed=removed, **fields)


@settings(deadline=None)
@given(st.lists(st.tuples(st.sampled_from(KEYS), ROWS), max_size=30), st.data())
def test_any_sequence_of_deltas_equals_the_snapshot(changes, data):
    """Read a server's history at random revisions, and apply old responses again in between."""
    history = [{}]  # the server's rows by key, at each revision
    for epoch, (key, row) in enumerate(changes, start=1):
        history.append(history[-1] | {key: row._replace(epoch=epoch)})
    last_revision = len(history) - 1
    read_revisions = [revision for revision in range(last_revision) if data.draw(st.booleans())]

    table, responses, applied_revision = RoutingTable(), [], None
    for revision in [*read_revisions, last_revision]:
        responses.append(server_response(history, revision, after=applied_revision))
        assert table.apply(responses[-1])
        applied_revision = revision
        table.apply(data.draw(st.sampled_from(responses)))  # a repeated response must do no harm

    expected = RoutingTable()
    expected.apply(server_response(history, last_revision, after=None))
    assert table.owners() == expected.owners()
    for key in KEYS:
        assert table.is_parked(key) == expected.is_parked(key)


def test_owners_can_be_listed_while_another_thread_updates_them():
    table = RoutingTable()
    table.apply(snapshot(revision=1, owners={str(key): ("e1", 1) for key in range(200)}))

    def apply_deltas():
        for revision in range(2, 400):
            table.apply(delta(revision, owners={f"new-{revision}": ("e2", revision)}))

    writer = threading.Thread(target=apply_deltas)
    switch_interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)  # switch threads often, so that a read meets a write
    try:
        writer.start()
        while writer.is_alive():
            assert len(table.owners()) >= 200
    finally:
        sys.setswitchinterval(switch_interval_s)
        writer.join()
    assert len(table) == 200 + len(range(2, 400))


def test_a_looked_up_owner_counts_until_the_table_has_reached_its_revision():
    table, owner = RoutingTable(), Owner("new", "e2", 9)
    assert not table.add_looked_up(owner, Cursor("c1", 8))  # before the first table
    table.apply(snapshot(5))
    assert not table.add_looked_up(owner, Cursor("c1", 5))  # the table knows better
    assert not table.add_looked_up(owner, Cursor("c2", 8))
    assert table.add_looked_up(owner, Cursor("c1", 8))
    assert not table.add_looked_up(Owner("new", "e1", 3), Cursor("c1", 7))  # a late response
    table.apply(delta(7, owners={"new": ("e1", 3)}))
    assert (table.owner("new"), len(table)) == (owner, 1)
    table.apply(delta(9, removed=["new"]))
    assert table.owner("new") is None


def test_looked_up_owners_are_bounded_and_end_with_their_cluster(monkeypatch):
    monkeypatch.setattr("shard_coordinator.routing.table.LOOKED_UP_MAX", 2)
    table = RoutingTable()
    table.apply(snapshot(5))
    for key in "abc":
        table.add_looked_up(Owner(key, "e1", 9), Cursor("c1", 8))
    assert table.owners().keys() == {"a", "b"}
    table.apply(snapshot(1, cluster_id="c2"))
    assert table.owners() == {}
