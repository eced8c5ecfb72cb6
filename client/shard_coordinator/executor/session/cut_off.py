"""Tells why the leader has cut this executor off."""

import enum
from typing import Final

from shard_coordinator.wire.protocol import HeartbeatAnswer


class CutOff(enum.Enum):
    """The values of `HeartbeatAnswer.cut_off_cause`."""

    UNREACHABLE = "unreachable"
    NO_STORE = "no_store"
    UNHEALTHY = "unhealthy"
    NEVER_HEALTHY = "never_healthy"


_BY_NAME: Final = {cause.value: cause for cause in CutOff}


def cut_off_cause(response: HeartbeatAnswer) -> CutOff | None:
    """Return the cause, or None if the executor is not cut off."""
    return _BY_NAME.get(response.cut_off_cause, CutOff.UNREACHABLE) if response.is_cut_off else None
