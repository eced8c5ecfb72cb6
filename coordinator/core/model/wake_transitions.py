"""The states of a key's wake, and every transition between them.

**Only an owner's answer removes a wake**, apart from a `finish` or a deletion. A wake names only
the first of a key's due times, so a run at that time does not show that no work is left. The owner
may be a release without wakes, or fail to find the key's state. The wake is then repeated for a
later owner. The repeats end after 11 days, or a service could never give up its wakes.

An owner that reports an idle shard may miss the response, and go on accepting work. The report
alone therefore only makes the key `ENDING`. The owner confirms the end after the stop, with its
answer. Without that confirmation, `Transaction.free` keeps the shard, and it runs again.

The effects are part of the log format.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple

from coordinator.core.model.wakes import Wake

FIRST_REPEAT_MS: Final = 60_000
REPEATS_MAX: Final = 14
"""The delay doubles, so these take 11 days."""
NO_WAKE: Final = Wake(None)


class WakeState(Enum):
    """Where a key is on its way between running and sleeping."""

    NONE = auto()
    """It has no wake."""
    ASLEEP = auto()
    """It has a wake and no shard. The leader creates the shard at the wake's time."""
    AWAKE = auto()
    """It has a shard, and a wake that applies once the shard is deleted."""
    ENDING = auto()
    """Its owner has asked to end the shard, and has yet to confirm that."""


class WakeEvent(Enum):
    """What can happen to a key. `Facts.given` has the values that an event brings."""

    END_REPORTED = auto()
    """The owner asks to end the shard, and will confirm that."""
    END_UNDONE = auto()
    """The confirmation has not come, or an operator wants the shard."""
    OWNER_LEFT = auto()
    """An owner with wakes has stopped the shard without an answer, as in a deploy."""
    ANSWERED = auto()
    """The owner has given the key's next time, or said that it has none."""
    UNANSWERED = auto()
    """The shard ends, and its owner knows nothing of wakes."""
    STATE_MISSING = auto()
    """The shard ends, and its owner could not find the state that an earlier owner may have had."""
    CANCELLED = auto()
    """The program has finished the shard, or an operator has deleted the key."""
    SHARD_DELETED = auto()
    """The wake takes over the shard's job records and clean stop."""
    SHARD_CREATED = auto()
    """The wake is due, or a caller or an operator has asked for the key."""
    RESTORED = auto()
    """A backup or an import has a wake for the key."""
    REPLACED = auto()
    """The same in a standby, whose own wakes come from earlier backups and from drills."""
    USED_UP = auto()
    """In entries before `KEPT_WAKES_FORMAT`, a request to end the shard removes a due wake."""


class Facts(NamedTuple):
    """The inputs of an effect."""

    own: Wake
    """The key's record, or `NO_WAKE`."""
    given: Wake
    now_ms: int


def _await_confirmation(facts: Facts) -> Wake:
    return _after_a_run(facts.own).replace(is_final=False)


def _keep_time(facts: Facts) -> Wake | None:
    return None if facts.own.at_ms is None else _after_a_run(facts.own)


def _after_a_run(wake: Wake) -> Wake:
    """The shard may have been used, so its last use is unknown."""
    return Wake(wake.at_ms, repeats=wake.repeats)


def _make_due(facts: Facts) -> Wake:
    """The next owner may be a release without wakes, which would end the key for good."""
    return facts.own.replace(at_ms=facts.now_ms) if facts.own.at_ms is None else facts.own


def _take_given(facts: Facts) -> Wake | None:
    return None if facts.given.at_ms is None else facts.given


def _repeat_if_due(facts: Facts) -> Wake | None:
    at_ms = facts.own.at_ms
    return _keep_time(facts) if at_ms is None or at_ms > facts.now_ms else _repeat(facts)


def _repeat_or_begin(facts: Facts) -> Wake | None:
    return _repeat(facts) if facts.own.at_ms is None else _repeat_if_due(facts)


def _repeat(facts: Facts) -> Wake | None:
    repeats = facts.own.repeats
    if repeats >= REPEATS_MAX:
        return None
    return Wake(facts.now_ms + FIRST_REPEAT_MS * 2**repeats, repeats=repeats + 1)


def _remove(_facts: Facts) -> None:
    return None


def _remove_if_due(facts: Facts) -> Wake | None:
    return facts.own if (facts.own.at_ms or 0) > facts.now_ms else None


def _take_shard_records(facts: Facts) -> Wake:
    return facts.own.replace(clean_revision=facts.given.clean_revision, jobs=facts.given.jobs)


def _drop_shard_records(facts: Facts) -> Wake:
    return facts.own.replace(clean_revision=0, jobs=())


def _take_earlier(facts: Facts) -> Wake:
    """Either may be the later answer, and a key that wakes too early is only asked again."""
    own, given = facts.own, facts.given
    if own is NO_WAKE:
        return given
    if (own.at_ms, own.used_ms) == (given.at_ms, given.used_ms):
        return own
    times_ms = [at_ms for at_ms in (own.at_ms, given.at_ms) if at_ms is not None]
    return Wake(min(times_ms, default=0), is_final=own.is_final, jobs=own.jobs)


def _take_given_time(facts: Facts) -> Wake:
    return facts.given.replace(jobs=facts.own.jobs)


class Transition(NamedTuple):
    """One row of the table."""

    before: set[WakeState]
    effect: Callable[[Facts], Wake | None]
    after: set[WakeState]


_NONE, _ASLEEP, _AWAKE, _ENDING = WakeState
_ANY: Final = set(WakeState)

# fmt: off
TRANSITIONS: Final[dict[WakeEvent, Transition]] = {
    WakeEvent.END_REPORTED:  Transition({_NONE, _AWAKE},   _await_confirmation, {_ENDING}),
    WakeEvent.END_UNDONE:    Transition({_ENDING},         _keep_time,          {_AWAKE, _NONE}),
    WakeEvent.OWNER_LEFT:    Transition({_NONE, _ENDING},  _make_due,           {_AWAKE, _ENDING}),
    WakeEvent.ANSWERED:      Transition({_ENDING},         _take_given,         {_AWAKE, _NONE}),
    WakeEvent.UNANSWERED:    Transition({_ENDING, _AWAKE}, _repeat_if_due,      {_AWAKE, _NONE}),
    WakeEvent.STATE_MISSING: Transition({_ENDING},         _repeat_or_begin,    {_AWAKE, _NONE}),
    WakeEvent.CANCELLED:     Transition(_ANY,              _remove,             {_NONE}),
    WakeEvent.SHARD_DELETED: Transition({_AWAKE},          _take_shard_records, {_ASLEEP}),
    WakeEvent.SHARD_CREATED: Transition({_ASLEEP},         _drop_shard_records, {_AWAKE}),
    WakeEvent.RESTORED:      Transition(_ANY,              _take_earlier,       _ANY - {_NONE}),
    WakeEvent.REPLACED:      Transition(_ANY,              _take_given_time,    {_ASLEEP, _AWAKE}),
    WakeEvent.USED_UP:       Transition({_AWAKE},          _remove_if_due,      {_AWAKE, _NONE}),
}
"""In any other state, an event changes nothing."""
# fmt: on


def state_of(wake: Wake | None, *, has_shard: bool) -> WakeState:
    """Return a key's state. It is not stored."""
    if wake is None:
        return WakeState.NONE
    if not wake.is_final:
        return WakeState.ENDING
    return WakeState.AWAKE if has_shard else WakeState.ASLEEP


def after(
    event: WakeEvent, wake: Wake | None, *, has_shard: bool, given: Wake = NO_WAKE, now_ms: int = 0
) -> Wake | None:
    """Return a key's record after an event. `has_shard` describes the key before it."""
    transition = TRANSITIONS[event]
    if state_of(wake, has_shard=has_shard) not in transition.before:
        return wake
    return transition.effect(Facts(wake or NO_WAKE, given, now_ms))
