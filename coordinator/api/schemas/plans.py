"""Schemas for plans, simulations, capacity estimates and past balancing decisions."""

from typing import Annotated, Final

from msgspec import Meta, Struct

from coordinator.api.schemas.data_plane import ExecutorName
from coordinator.config.policy import BalancerFields
from shard_coordinator import views

SIMULATED_EXECUTORS_MAX: Final = 10_000
Names = Annotated[list[ExecutorName], Meta(max_length=1_000)]


class BalancerChange(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A policy change to simulate."""

    balancer: BalancerFields = BalancerFields()  #: Omitted fields keep their current values.


class WhatIfRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A hypothetical fleet to simulate."""

    executors: Annotated[int, Meta(ge=1, le=SIMULATED_EXECUTORS_MAX)] | None = None
    """Resize the fleet to this many executors, after the removals."""
    without_hosts: Names = []  #: Remove every executor on these hosts.
    without_executors: Names = []  #: Remove these executors.
    policy: BalancerChange = BalancerChange()  #: Settings to try.


class PlanExecutorView(Struct, frozen=True, kw_only=True):
    """An executor's state when a plan was made."""

    executor: str  #: Executor name.
    capacity: float  #: The load it can carry.
    load: float  #: Total load of its shards.
    shards: int  #: Number of its shards.
    may_receive: bool  #: Whether the planner could move shards to it.
    may_be_relieved: bool  #: Whether the planner could move shards off it.
    in_flight: int  #: Number of its handoffs in progress.


class DecisionResponse(views.DecisionDetails, frozen=True, kw_only=True):
    """A decision with its inputs. Input fields are null once the leader has discarded them."""

    executors: list[PlanExecutorView] | None  # type: ignore[assignment]
