"""What a scenario consists of, and the rules that scenarios check."""

import enum
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from coordinator.conformance.trial import Trial

Play = Callable[[Trial], Awaitable[None]]


class Rule(enum.StrEnum):
    """The rules of `docs/protocol.md`, by their number or section."""

    COUNT_FROM_SENDING = "Rule 1: count the lease from before you sent the heartbeat."
    ONLY_A_NODE_RENEWS = "Rule 1: only a heartbeat's 200 from a node renews the lease."
    LATEST_LENGTH = "Rule 1: the lease lasts for the `lease_ttl_s` of each response."
    OLDER_RENEWAL = "Rule 2: refuse a renewal whose revision is below that of your set."
    CHECK_THE_CLOCK = "Rule 3: compare the deadline with a clock that runs during a pause."
    CHECK_BEFORE_RENEWAL = "Rule 3: check the old deadline before you apply a renewal."
    STOP_BY_DEADLINE = "Rule 4: finish every stop by the deadline, or exit the process."
    NOT_RENEWED = "Rule 5: never extend the deadline of a shard that was in `not_renewed`."
    MINIMUM_CURSOR = (
        "Rule 6: ignore a set from another cluster, or one that is older than your last set or "
        "than a heartbeat's response with `not_renewed`."
    )
    NEW_SET = (
        "Rule 6: after a lost lease, ignore every set that is older than the heartbeat's response "
        "that restored it."
    )
    ACKNOWLEDGE_AFTER_STOP = "Rule 7: acknowledge `released` after the stop has ended."
    DEREGISTER_AFTER_STOPS = "Rule 7: deregister only after every stop has ended."
    CLOSED = "Rule 7: after `evicted` or `superseded`, finish every stop, then deregister and exit."
    RELEASED_EPOCH = "Rule 8: never start an epoch that you have acknowledged as `released`."
    NEW_INCARNATION = "Rule 9: use a new incarnation for each process."
    PROOF_OF_EXIT = "Rule 9: send `predecessor_dead` only with proof."
    UNLISTED = "Assignments: stop a shard that the set does not list."
    PREPARE = "Assignments: do no work for a shard in the state `prepare`."
    ONE_RUN = "Assignments: finish stopping a shard before you start it again."
    OTHER_NODE = "Errors: after a timeout, retry on another node."


NOT_COVERED: Final = (
    "Rule 1: the margin for clock error, a clock that is set back, and a machine that sleeps",
    "Rule 3: the check of the deadline before each unit of work",
    "Rule 4: a start, a stop, a name lookup or an attempt to connect that hangs",
    "Rules 7 and 8: a start that fails, or that goes on after its `start` line",
    "Rule 10: fencing",
    "A cluster that has lost its state, routers, and the protocol's optional features",
)


@dataclass(frozen=True, slots=True)
class Scenario:
    """One fault, and the rule that keeps an executor safe in it."""

    name: str
    play: Play
    rule: Rule
    proxy: str
    """What the proxy does, for the report."""
    shard_count: int
    needs_slow_stops: bool
    """Whether a mistake would be invisible if stops took no time."""
    may_exit: bool
    """Whether the executor may exit while its lease is valid."""


def scenario(
    rule: Rule,
    proxy: str,
    *,
    shard_count: int = 1,
    needs_slow_stops: bool = False,
    may_exit: bool = False,
) -> Callable[[Play], Scenario]:
    """Turn a function into a scenario of the same name."""
    return lambda play: Scenario(
        play.__name__, play, rule, proxy, shard_count, needs_slow_stops, may_exit
    )
