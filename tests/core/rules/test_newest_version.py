"""A namespace tracks the newest version of its executors, which shards prefer during a deploy.

The newest version is that of the last executor to join for the first time or with a changed
version. Version names are not compared. The incarnations of executor e1 are named e1-1, e1-2 and so
on.
"""

from coordinator.core.model.types import CloseCause, ExecutorStatus
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, assign_shards, namespace_of, state_with


def newest_version(state: ClusterState) -> str:
    return namespace_of(state).info.newest_version


def test_last_joined_version_is_newest_even_in_rollback() -> None:
    state = state_with(executors=0, shards=2)
    apply_ok(state, cmd.join("e1", version="v1"))
    apply_ok(state, cmd.join("e2", version="v1"))
    assert newest_version(state) == "v1"
    apply_ok(state, cmd.join("e1", incarnation="e1-2", version="v2"))
    assert newest_version(state) == "v2"
    apply_ok(state, cmd.join("e1", incarnation="e1-3", version="v1"))
    assert newest_version(state) == "v1"


def test_an_executor_restarting_with_its_old_version_does_not_change_the_newest_version() -> None:
    state = state_with(executors=0, shards=4)
    apply_ok(state, cmd.join("e1", version="v1"))
    assign_shards(state, ("0", "e1"))
    apply_ok(state, cmd.join("e2", version="v2"))
    apply_ok(state, cmd.join("e1", incarnation="e1-2", version="v1"))
    assert newest_version(state) == "v2"
    # The same holds for an announced restart, once e1-2 has inherited the shard.
    apply_ok(state, cmd.inherit_shards("e1"))
    leaving = {"status": ExecutorStatus.LEAVING, "back_within_s": 9.0}
    apply_ok(state, cmd.update_profile("e1", incarnation="e1-2", version="v1", **leaving))
    leave = cmd.close_incarnation("e1", incarnation="e1-2", cause=CloseCause.LEFT, reserve_s=9.0)
    apply_ok(state, leave)
    apply_ok(state, cmd.join("e1", incarnation="e1-3", version="v1"))
    assert newest_version(state) == "v2"


def test_empty_version_is_ignored() -> None:
    state = state_with(executors=0, shards=1)
    apply_ok(state, cmd.join("e1", version="v1"))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert newest_version(state) == "v1"
