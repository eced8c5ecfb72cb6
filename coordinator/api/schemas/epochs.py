"""Schemas for raising the epoch floor."""

from typing import Annotated

from msgspec import Meta, Struct

from coordinator.api.schemas.actions import Reason
from coordinator.core.model.types import EPOCH_MAX


class EpochFloorRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A lower limit for epochs."""

    above: Annotated[int, Meta(ge=0, le=EPOCH_MAX)]  #: The highest epoch that any store has seen.
    reason: Reason = ""
