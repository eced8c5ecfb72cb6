"""Policy input from the settings file and the API: schemas, merging and cross-field checks.

The schemas are derived from the field declarations in `core.model.policy`.
"""

import dataclasses
from collections.abc import Iterator
from dataclasses import replace
from typing import Annotated, Any, Final, Literal, Union, get_args

from msgspec import UNSET, Meta, Struct, UnsetType, defstruct
from msgspec.structs import asdict

from coordinator.core.model.policy import (
    LIMIT_NAMES,
    BalanceBy,
    BalancerPolicy,
    BudgetScope,
    FixedLimits,
    HandoffPolicy,
    Policy,
)
from coordinator.core.model.pools import NAME_PATTERN, POOLS_MAX, Pool, WhenEmpty, pool_errors


def _fields(section: type) -> dict[str, dataclasses.Field[Any]]:
    return {field.name: field for field in dataclasses.fields(section)}


def _input_type(field: dataclasses.Field[Any]) -> Any:
    options: list[Any] = [*(get_args(field.type) or [field.type])]
    if field.metadata["bounds"]:
        options[0] = Annotated[options[0], Meta(**field.metadata["bounds"])]
    if alias := field.metadata["null_alias"]:
        options.insert(1, Literal[alias])
    return Union[*options]


def _partial(section: type, **nested: Any) -> Any:
    """Return a struct with the section's fields, each optional and checked against its bounds."""
    fields: list[Any] = [
        (name, (nested.get(name) or _input_type(field)) | UnsetType, UNSET)
        for name, field in _fields(section).items()
    ]
    return defstruct(
        f"Partial{section.__name__}", fields, frozen=True, kw_only=True, forbid_unknown_fields=True
    )


class BalancerFields(_partial(BalancerPolicy)):  # type: ignore[misc]
    """Changes to the balancer settings. Omitted fields keep their values."""


class HandoffFields(_partial(HandoffPolicy)):  # type: ignore[misc]
    """Changes to the handoff settings. Omitted fields keep their values."""


class PoolFields(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A group of shards and the executors that are reserved for them."""

    name: Annotated[str, Meta(max_length=63, extra_json_schema={"pattern": f"^{NAME_PATTERN}$"})]
    """Pool name."""
    keys: tuple[str, ...] = ()  #: Shards selected by their whole key.
    prefixes: tuple[str, ...] = ()  #: Shards selected by the start of their key.
    zones: tuple[str, ...] = ()  #: Executors must be in one of these zones, if any are given.
    labels: dict[str, str] = {}  #: Executors must have all of these labels.
    when_empty: WhenEmpty = WhenEmpty.WAIT
    """Whether shards wait or run anywhere while no executor of the pool accepts shards."""


_Pools = Annotated[tuple[PoolFields, ...], Meta(max_length=POOLS_MAX)]


class PolicyFields(_partial(Policy, balancer=BalancerFields, handoff=HandoffFields, pools=_Pools)):  # type: ignore[misc]
    """Changes to a policy. Omitted fields keep their values."""


POLICY_DESCRIPTIONS: Final[dict[type, dict[str, str]]] = {
    kind: {name: field.metadata["description"] for name, field in _fields(section).items()}
    for section, partial in (
        (Policy, PolicyFields),
        (BalancerPolicy, BalancerFields),
        (HandoffPolicy, HandoffFields),
    )
    for kind in (section, partial)
}
"""Field descriptions of the request and response types, for OpenAPI and the manual."""


def merged[Section: (Policy, BalancerPolicy, HandoffPolicy)](
    policy: Section, fields: Struct
) -> Section:
    """Return the policy, or a section of it, with the given fields replaced."""
    declared, changes = _fields(type(policy)), _given_fields(fields)
    for name, value in changes.items():
        if isinstance(value, Struct):
            changes[name] = merged(getattr(policy, name), value)
        elif name == "pools":
            changes[name] = tuple(Pool(**asdict(pool)) for pool in value)
        elif value and value == declared[name].metadata["null_alias"]:
            changes[name] = None
    return replace(policy, **changes)


def with_implied_fields(policy: Policy, fields: PolicyFields) -> Policy:
    """Record in a merged policy which limits `fields` sets, as their values may not show it."""
    return _with_fixed_limits(_with_implied_scope(policy, fields), fields)


def given_limits(fields: PolicyFields) -> frozenset[str]:
    """The limits on concurrent moves that `fields` sets, unless it also says which are fixed."""
    given = {} if fields.balancer is UNSET else _given_fields(fields.balancer)
    return LIMIT_NAMES[FixedLimits.BOTH].intersection(() if "fixed_limits" in given else given)


def _with_fixed_limits(policy: Policy, fields: PolicyFields) -> Policy:
    names = given_limits(fields) | LIMIT_NAMES[policy.balancer.fixed_limits]
    fixed = next(value for value in FixedLimits if LIMIT_NAMES[value] == names)
    return replace(policy, balancer=replace(policy.balancer, fixed_limits=fixed))


def _with_implied_scope(policy: Policy, fields: PolicyFields) -> Policy:
    """Apply the move budget to all moves if `fields` explicitly sets it to the default values.

    `budget_scope = auto` cannot distinguish such a budget from one that was never set.
    """
    given = {} if fields.balancer is UNSET else _given_fields(fields.balancer)
    if "budget_scope" in given or given.keys().isdisjoint({"move_budget_ratio", "budget_window_s"}):
        return policy
    if policy.balancer.budget_scope is not BudgetScope.AUTO or policy.balancer.budget_caps_all:
        return policy
    return replace(policy, balancer=replace(policy.balancer, budget_scope=BudgetScope.ALL))


def contradictions(policy: Policy) -> tuple[tuple[str, str], ...]:
    """Return (path, message) for each field that conflicts with another."""
    errors: list[tuple[str, str]] = []
    if policy.heartbeat_interval_s > policy.lease_ttl_s / 2:
        half = f"must be at most half of lease_ttl_s ({policy.lease_ttl_s:g})"
        errors.append(("heartbeat_interval_s", f"{half}, so the lease survives one lost heartbeat"))
    balancer = policy.balancer
    if balancer.stop_gap > balancer.start_gap:
        errors.append(
            ("balancer.stop_gap", f"must be at most balancer.start_gap ({balancer.start_gap:g})")
        )
    errors += (("balancer.low_mark", error) for error in _low_mark_errors(balancer))
    ceiling = policy.max_memory_per_executor
    if ceiling is not None and policy.default_shard_memory > ceiling:
        errors.append(
            ("default_shard_memory", f"must be at most max_memory_per_executor ({ceiling})")
        )
    errors += (("pools", error) for error in pool_errors(policy.pools))
    return tuple(errors)


def _low_mark_errors(balancer: BalancerPolicy) -> Iterator[str]:
    if balancer.low_mark is None:
        return
    if balancer.high_mark is None:
        yield "needs balancer.high_mark; set both marks, or unset this one"
    elif balancer.low_mark >= balancer.high_mark:
        yield f"must be below balancer.high_mark ({balancer.high_mark:g})"
    if balancer.quiet_mark is not None:
        yield "replaces balancer.quiet_mark; unset one of them"
    if balancer.by is BalanceBy.COUNT:
        yield "applies to load, but balancer.by is count; unset it, or balance by load"


def _given_fields(fields: Struct) -> dict[str, Any]:
    values = ((name, getattr(fields, name)) for name in fields.__struct_fields__)
    return {name: value for name, value in values if value is not UNSET}
