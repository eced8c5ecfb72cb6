"""Tells why the leader has cut this executor off."""

import enum
from typing import Final

from msgspec import UNSET

from shard_coordinator.protocol import Heartbeat, HeartbeatAnswer


class CutOff(enum.Enum):
    """The values of `HeartbeatAnswer.cut_off_cause`."""

    UNREACHABLE = "unreachable"
    NO_STORE = "no_store"
    UNHEALTHY = "unhealthy"
    NEVER_HEALTHY = "never_healthy"


_BY_NAME: Final = {cause.value: cause for cause in CutOff}


def cut_off_cause(
    response: HeartbeatAnswer, sent: Heartbeat, previous: CutOff | None
) -> CutOff | None:
    """Return the cause, or None if the executor is not cut off.

    A leader before 0.17.0 names none, so it follows from the heartbeat that was `sent`. A cut-off
    outlasts its fault, so the `previous` cause stays if that heartbeat reports no fault.
    """
    if not response.is_cut_off:
        return None
    if response.cut_off_cause in _BY_NAME:
        return _BY_NAME[response.cut_off_cause]
    if sent.health is not UNSET and sent.health.worked_s is None:
        return CutOff.NEVER_HEALTHY
    if sent.health is not UNSET and sent.health.failing_s is not None:
        return CutOff.UNHEALTHY
    if sent.traffic is not UNSET and sent.traffic.store_failing_s is not None:
        return CutOff.NO_STORE
    if sent.traffic is not UNSET and sent.traffic.unreachable:
        return CutOff.UNREACHABLE
    return previous or CutOff.UNREACHABLE
