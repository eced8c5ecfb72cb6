"""Which peer's mark an executor must find in its SQLite file."""

from coordinator.core.model.types import ExecutorStatus
from coordinator.core.ownership.trackers.key_lists import KeyLists
from coordinator.core.queries.state_files import FILE_MARK_LABEL, deciding_file_mark
from shard_coordinator.wire import protocol
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, assign_shards, namespace_of, state_without_executors


def join(state, name, *labels, **profile):
    apply_ok(state, cmd.join(name, labels=((FILE_MARK_LABEL, name), *labels), **profile))


def marks(state, names):
    return [deciding_file_mark(namespace_of(state), name, KeyLists(), "").mark for name in names]


def test_an_owner_decides_and_otherwise_the_oldest():
    state = state_without_executors(shards=1)
    for name in "bac":
        join(state, name)
    assert marks(state, "bac") == ["", "b", "b"]
    assign_shards(state, ("0", "c"))
    assert marks(state, "bac") == ["c", "c", "b"]


def test_a_refused_executor_and_one_with_other_labels_or_without_a_mark_decide_nothing():
    state = state_without_executors(shards=1)
    apply_ok(state, cmd.join("old"))
    join(state, "paid", ("tier", "paid"))
    join(state, "refused", status=ExecutorStatus.LEAVING)
    assert marks(state, ["refused"]) == [""]
    join(state, "new")
    assert marks(state, ["paid", "refused", "new"]) == ["", "new", ""]


def test_a_mark_is_tentative_if_only_the_peers_list_is_unknown():
    state = state_without_executors(shards=1)
    for name in "ab":
        join(state, name)
    found = [deciding_file_mark(namespace_of(state), "b", KeyLists(), one) for one in ("", "list")]
    assert found == [("a", False), ("a", True)]


def test_the_kit_sends_this_label():
    assert protocol.FILE_MARK_LABEL == FILE_MARK_LABEL
