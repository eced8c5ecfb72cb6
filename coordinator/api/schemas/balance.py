"""Schemas for balancer status and control."""

from msgspec import Struct

from coordinator.api.schemas.actions import Lifetime, Reason
from shard_coordinator import views
from shard_coordinator.views import PlannedMove


class PauseRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for pausing the balancer."""

    reason: Reason = ""
    expires_in_s: Lifetime | None = None  #: Resume after this many seconds.


class PassView(views.PassView, frozen=True, kw_only=True):
    """A balancing pass."""

    moved: list[PlannedMove]  #: The first 100 moves, in planning order.


class BalanceResponse(views.BalanceView, frozen=True, kw_only=True):
    """The load distribution of a namespace and the state of its balancer."""

    last_pass: PassView | None
