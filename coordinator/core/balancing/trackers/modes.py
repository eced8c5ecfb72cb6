"""The modes in which a balancing pass can plan, and how they differ.

A relief ends when its executor has shed its part, or nothing more fits elsewhere. A refill ends
when no displaced shard would help. An urgent rebalance ends when each executor of its focus has
been close to the level, or no move helps. Fine tuning ends when no step would close `stop_gap`, or
the least gap. A manual move starts its cooldown too, or the next pass would undo that move.
"""

from typing import Final, NamedTuple

from coordinator.core.balancing.trackers.urgency import UrgencyTrigger


class Mode(NamedTuple):
    """One way to plan. `balancing/decisions/options.py` turns it into the planner's input."""

    trigger: UrgencyTrigger | None
    is_urgent: bool = True
    """A budget or a cooldown applies only if the user set it."""
    uses_marks: bool = True
    """The water marks and the default quiet mark apply."""
    evens_counts: bool = False
    runs_in_deploy: bool = False
    follows_load: bool = False
    """It answers a change of load, so its moves widen the least gap."""
    is_relief: bool = False
    """Instead of levelling, it makes the few moves that give full executors time again."""
    restores_placement: bool = False
    """It moves only displaced shards, but does so in a dry run and despite any mark or cooldown."""

    @property
    def has_focus(self) -> bool:
        """Whether it is an urgent rebalance, which levels the executors that caused it."""
        return self.trigger is not None and not self.is_relief


TUNE: Final = Mode(None, is_urgent=False, follows_load=True)
LEVEL: Final = Mode(UrgencyTrigger.FLEET_CHANGE, evens_counts=True)
LEVEL_HOT: Final = Mode(UrgencyTrigger.OVERLOAD, runs_in_deploy=True, follows_load=True)
OPERATOR: Final = Mode(UrgencyTrigger.OPERATOR, runs_in_deploy=True, uses_marks=False)
RELIEF: Final = Mode(
    UrgencyTrigger.OVERLOAD, runs_in_deploy=True, follows_load=True, is_relief=True
)
REFILL: Final = Mode(None, evens_counts=True, restores_placement=True)

BY_TRIGGER: Final = {mode.trigger: mode for mode in (TUNE, LEVEL, LEVEL_HOT, OPERATOR)}
