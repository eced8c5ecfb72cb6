"""A model of correct executors, used to check that the rules never allow two owners.

A test calls `before`, applies a command, calls `after`, and then expects `contested()` to be empty.
"""

from dataclasses import dataclass, field

from coordinator.core import commands
from coordinator.core.state_machine import ClusterState
from tests.core.builders import namespace_of

Holder = tuple[str, str]
"""An executor's name and incarnation."""


@dataclass
class OwnershipModel:
    """The shards that each incarnation may still be running, in the worst case.

    An executor starts every assignment immediately. It stops only when it acknowledges a stop, or
    when a command declares its lease or the shard's lease expired.
    """

    acting: dict[str, dict[Holder, set[int]]] = field(default_factory=dict)
    """By shard key, the incarnations that may be running it, and under which epochs."""
    stopped: set[tuple[Holder, str, int]] = field(default_factory=set)
    """The (incarnation, key, epoch) runs that have ended and are never started again."""
    known: dict[Holder, None] = field(default_factory=dict)
    """Every incarnation that has tried to join, as an ordered set."""

    def before(self, command: commands.Command, state: ClusterState) -> None:
        """Apply the stops and lease expiries that the command reports."""
        match command:
            case commands.JoinExecutor():
                self.known[command.executor, command.incarnation] = None
                self.end((command.executor, command.predecessor_dead))
            case commands.InheritShards():
                self.end((command.executor, command.predecessor))
            case commands.CloseIncarnation():
                self.end((command.executor, command.incarnation))
            case commands.Acknowledge():
                holder = (command.executor, command.incarnation)
                for claim in (*command.released, *command.failed):
                    self._stop(holder, claim.key, claim.epoch)
            case commands.FinishOverdue():
                for claim in command.claims:
                    shard = namespace_of(state).shards.get(claim.key)
                    if shard is not None and shard.overdue and shard.epoch == claim.epoch:
                        for holder in list(self.acting.get(claim.key, {})):
                            self._stop(holder, claim.key, claim.epoch)
            case _:
                pass

    def after(self, state: ClusterState) -> None:
        """Let every incarnation start its assignments."""
        for holder in self.known:
            for key, epoch, duty in namespace_of(state).assignments(*holder):
                if duty == "run" and (holder, key, epoch) not in self.stopped:
                    self.acting.setdefault(key, {}).setdefault(holder, set()).add(epoch)

    def end(self, holder: Holder) -> None:
        """Stop all shards of an incarnation."""
        for holders in self.acting.values():
            holders.pop(holder, None)

    def contested(self) -> dict[str, list[Holder]]:
        """The shards that several incarnations may be running."""
        return {key: sorted(holders) for key, holders in self.acting.items() if len(holders) > 1}

    def _stop(self, holder: Holder, key: str, epoch: int) -> None:
        # A stop also ends earlier epochs: a client never runs two epochs of one shard.
        self.stopped.add((holder, key, epoch))
        holders = self.acting.get(key, {})
        left = {held_epoch for held_epoch in holders.get(holder, set()) if held_epoch > epoch}
        if left:
            holders[holder] = left
        else:
            holders.pop(holder, None)
