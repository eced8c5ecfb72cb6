"""What a coordinator can tell an executor to do with one shard.

Tests of the kit's executor script its assignments with these, as in
`fake.assign(a=to_run(epoch=5))`.
"""

from typing import NamedTuple

from shard_coordinator.executor.shards.events import DesiredState


class Assignment(NamedTuple):
    epoch: int
    state: DesiredState


def to_run(*, epoch: int) -> Assignment:
    return Assignment(epoch, "run")


def to_release(*, epoch: int) -> Assignment:
    """Stop the shard, and acknowledge that."""
    return Assignment(epoch, "release")


def to_prepare(*, epoch: int) -> Assignment:
    """Warm the shard up as the target of a handoff, while its owner still runs it."""
    return Assignment(epoch, "prepare")
