"""A model of correct executors, used to check that the rules never allow two owners.

The property tests pass random commands to `apply_and_follow`, and assert that `double_owners` stays
empty. The rules are those by which the state machine applies a command.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from coordinator.core import commands
from coordinator.core.state_machine import ClusterState
from tests.core.builders import namespace_of


class Holder(NamedTuple):
    """An incarnation that may hold shards."""

    executor: str
    incarnation: str


@dataclass
class OwnershipModel:
    """The shards that each incarnation may still be running, in the worst case.

    An executor starts every assignment immediately. It stops only when it acknowledges a stop, or
    when a command declares its lease or the shard's lease expired.
    """

    holders: dict[Holder, None]
    """Every incarnation that has tried to join, as an ordered set."""
    running: dict[str, dict[Holder, set[int]]] = field(default_factory=dict)
    """By shard key, the incarnations that may be running it, and under which epochs."""
    stopped: set[tuple[Holder, str, int]] = field(default_factory=set)
    """The (incarnation, key, epoch) runs that have ended and are never started again."""

    def apply_and_follow(self, command: commands.Command, state: ClusterState) -> None:
        """Apply the command to the state, and let the executors act on the result."""
        self.record_stops(command, state)
        state.apply(command)
        self.start_assigned_shards(state)

    def record_stops(self, command: commands.Command, state: ClusterState) -> None:
        """Record the stops and lease expiries that a command reports, before it is applied."""
        match command:
            case commands.JoinExecutor():
                self.holders[Holder(command.executor, command.incarnation)] = None
                # A join may name an earlier incarnation that is known to have exited.
                self.stop_all_shards(Holder(command.executor, command.predecessor_dead))
            case commands.InheritShards():
                # A restarted executor inherits shards once its predecessor's lease has expired.
                self.stop_all_shards(Holder(command.executor, command.predecessor))
            case commands.CloseIncarnation():
                self.stop_all_shards(Holder(command.executor, command.incarnation))
            case commands.Acknowledge():
                holder = Holder(command.executor, command.incarnation)
                # Here and below, a claim is a shard's key and epoch. `failed` lists failed starts.
                for claim in (*command.released, *command.failed):
                    self._stop_shard(holder, claim.key, claim.epoch)
            case commands.FinishOverdue():
                # The leader sends this once the lease of a shard whose stop hangs has expired.
                for claim in command.claims:
                    shard = namespace_of(state).shards.get(claim.key)
                    if shard is not None and shard.overdue and shard.epoch == claim.epoch:
                        for holder in list(self.running.get(claim.key, {})):
                            self._stop_shard(holder, claim.key, claim.epoch)

    def start_assigned_shards(self, state: ClusterState) -> None:
        """Start each shard that an incarnation is told to run, unless that run has already
        ended."""
        for holder in self.holders:
            for key, epoch, duty in namespace_of(state).assignments(*holder):
                if duty == "run" and (holder, key, epoch) not in self.stopped:
                    self.running.setdefault(key, {}).setdefault(holder, set()).add(epoch)

    def stop_all_shards(self, holder: Holder) -> None:
        for epochs_by_holder in self.running.values():
            epochs_by_holder.pop(holder, None)

    def double_owners(self) -> dict[str, list[Holder]]:
        """The shards that several incarnations may be running."""
        return {key: sorted(holders) for key, holders in self.running.items() if len(holders) > 1}

    def _stop_shard(self, holder: Holder, key: str, epoch: int) -> None:
        # A stop also ends earlier epochs: a client never runs two epochs of one shard.
        self.stopped.add((holder, key, epoch))
        epochs_by_holder = self.running.get(key, {})
        later_epochs = {other for other in epochs_by_holder.get(holder, ()) if other > epoch}
        if later_epochs:
            epochs_by_holder[holder] = later_epochs
        else:
            epochs_by_holder.pop(holder, None)
