"""Schemas for raising the epoch floor."""

from typing import Annotated

from msgspec import Meta, Struct

from coordinator.api.schemas.actions import Reason
from coordinator.core.model.types import EPOCH_MAX


class EpochFloorRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A lower limit for epochs."""

    above: Annotated[int, Meta(ge=0, le=EPOCH_MAX)]  #: The highest epoch that any store has seen.
    reason: Reason = ""


class EpochFloorResponse(Struct, frozen=True, kw_only=True):
    """The result of raising the epoch floor."""

    next_epoch: int  #: The epoch of the next assignment.
    shards: int  #: Number of shards that this request gave a new epoch.
    clock_epoch: int  #: The first epoch of a cluster founded now, by the leader's clock.
