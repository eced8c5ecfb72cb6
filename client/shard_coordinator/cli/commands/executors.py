"""`shardctl executor`: inspect, drain, cordon and evict executors."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import click

from shard_coordinator._support.plurals import counted
from shard_coordinator.cli import failed_stops, field_orders, hosts, output, prompts, waits
from shard_coordinator.cli.console import print_status
from shard_coordinator.cli.session import Session, command
from shard_coordinator.cli.targets import Target
from shard_coordinator.cli.times import DURATION
from shard_coordinator.cli.waits import wait_drained, wait_host_drained, wait_undrained
from shard_coordinator.network import calls
from shard_coordinator.network.calls import Call, Verb
from shard_coordinator.views import DrainView, ExecutorView

_DRAIN_CALLS: Final[dict[str, Callable[..., Call[DrainView]]]] = {
    "executor": calls.drain_executor,
    "host": calls.drain_host,
    "zone": calls.drain_zone,
}
_VERB_CALLS: Final[dict[str, Callable[..., Call[Any]]]] = {
    "executor": calls.executor_verb,
    "host": calls.host_verb,
    "zone": calls.zone_verb,
}


@click.group()
def executor() -> None:
    """Manage executors, the processes that run shards."""


def _target_options[F: Callable[..., Any]](function: F) -> F:
    """Add the parameters that select an executor, host or zone."""
    for option in (
        click.option(
            "--zone", metavar="ZONE", help="Apply to all current and future executors in this zone."
        ),
        click.option(
            "--host",
            "--hostname",
            "hostname",
            metavar="HOST",
            help="Apply to all current and future executors on this host.",
        ),
        click.option(
            "--executor",
            "name_option",
            metavar="NAME",
            help="Alternative to the positional argument.",
        ),
        click.argument("name", required=False),
    ):
        function = option(function)
    return function


def _resolve_target(
    name: str | None, name_option: str | None, hostname: str | None = None, zone: str | None = None
) -> Target:
    options = (("executor", name), ("executor", name_option), ("host", hostname), ("zone", zone))
    given = [Target(kind, value) for kind, value in options if value]
    if len(given) != 1:
        raise click.UsageError("specify exactly one executor, host or zone")
    return given[0]


@command(executor, "list", can_watch=True)
@click.option("--host", "--hostname", "host", metavar="HOST", help="Only executors on this host.")
@click.option("--status", help="Only this status: active, cordoned, draining or drained.")
async def list_(session: Session, host: str | None, status: str | None) -> None:
    """List the executors of the namespace.

    LOAD and USED are means over balancer.smoothing_horizon_s, an hour by default. RECENT is the
    utilisation in the last few heartbeats, or the load if no capacity is declared.
    """
    call = calls.executors(session.namespace, host=host, status=status)
    page = await session.show_list(call, output.EXECUTORS)
    if session.is_table and session.settings.has_header and any(e.load for e in page.executors):
        print_status("LOAD and USED are means over time; RECENT covers the last few heartbeats")
    for returning in page.returning:
        print_status(
            f"{returning.executor} is restarting: "
            f"it has {counted(returning.shards, 'shard')} reserved for {returning.window_s:g} s"
        )
    _warn_of_unreachable_hosts(page.executors)


def _warn_of_unreachable_hosts(executors: list[ExecutorView]) -> None:
    sources: dict[str, set[str]] = {}
    for view in executors:
        if view.traffic is not None:
            host = view.host or view.executor
            sources.setdefault(host, set()).update(view.traffic.unreachable_from)
            for other in view.traffic.cannot_reach:
                sources.setdefault(other, set()).add(host)
    for host, others in sorted(sources.items()):
        if others:
            print_status(
                f"warning: workers on {', '.join(sorted(others))} cannot reach {host};"
                " `shardctl cluster check` names the ports"
            )


@command(executor, "show", can_watch=True)
@click.option(
    "--executor", "name_option", metavar="NAME", help="Alternative to the positional argument."
)
@click.argument("name", required=False)
async def show(session: Session, name: str | None, name_option: str | None) -> None:
    """Show an executor."""
    target = _resolve_target(name, name_option).name
    await session.show(
        calls.executor(session.namespace, target), "executor", first=field_orders.EXECUTOR
    )


_EXPIRES = click.option(
    "--expires-in", "expires_in_s", type=DURATION, help="Expire after this time, such as 2h."
)
_OPTIONAL_REASON = click.option("--reason", default="", help="Reason to record in the event log.")
_ALL_NAMESPACES = click.option(
    "--all-namespaces", is_flag=True, help="With --host: apply to every namespace, ignoring -n."
)


def _check_scope(target: Target, *, all_namespaces: bool) -> None:
    if all_namespaces and target.kind != "host":
        raise click.UsageError("--all-namespaces needs --host")


@command(executor, "drain", is_change=True)
@_target_options
@_ALL_NAMESPACES
@click.option("--reason", required=True, help="Reason to record in the event log.")
@_EXPIRES
@click.option("--force", is_flag=True, help="Drain even if it overloads other executors.")
@prompts.yes_option
@waits.wait_options
@waits.strict_option
async def drain(
    session: Session,
    *,
    name: str | None,
    name_option: str | None,
    hostname: str | None,
    zone: str | None,
    all_namespaces: bool,
    reason: str,
    expires_in_s: float | None,
    force: bool,
    yes: bool,
    wait: bool,
    timeout_s: float,
    strict: bool = False,
) -> int:
    """Hand off all shards of an executor, host or zone and assign it no more.

    Repeating a drain replaces its expiry, or removes it if the repeat has none. The result `lost`
    lasts until the undrain, which also fails any wait for the drain.

    In one namespace, a host or zone without executors is accepted with a warning. `--wait` then
    exits with 3, unless an executor is known to have run there. In an outage, a wait can last for
    `--request-timeout` beyond its timeout.

    Without `balancer.high_mark`, too much load causes only a warning while any executor exceeds its
    capacity, because the loads may then be in another unit.

    Omit `--strict` in a scale-in, which should not depend on other hosts. To go on without a shard
    whose start does not end, park it.
    """
    target = _resolve_target(name, name_option, hostname, zone)
    _check_scope(target, all_namespaces=all_namespaces)
    wait = wait or strict
    skip = yes or not force or session.is_dry_run
    prompts.confirm("A forced drain may overload the other executors.", target.name, skip=skip)
    if all_namespaces:
        everywhere = hosts.change(
            target.name, "drain", reason=reason, force=force, expires_in_s=expires_in_s
        )
        message = f"{target.name} is being drained in all namespaces"
        if await session.change(everywhere, "host", message) is None or not wait:
            return 0
        return await wait_host_drained(session, target.name, timeout_s, is_strict=strict)
    build = _DRAIN_CALLS[target.kind]
    call = build(session.namespace, target.name, reason, force=force, expires_in_s=expires_in_s)
    result = await session.change(
        call, "id", lambda view: f"{target.name} is being drained: {view.id}"
    )
    if target.kind == "host":
        await hosts.mention_other_namespaces(session, target.name)
    if result is None or not wait:
        return 0
    return await wait_drained(session, result.id, timeout_s, is_strict=strict)


@command(executor, "undrain", is_change=True)
@_target_options
@_ALL_NAMESPACES
@_OPTIONAL_REASON
@waits.wait_options
async def undrain(
    session: Session,
    *,
    name: str | None,
    name_option: str | None,
    hostname: str | None,
    zone: str | None,
    all_namespaces: bool,
    reason: str,
    wait: bool,
    timeout_s: float,
) -> int:
    """End a drain, so that the target can receive shards again."""
    target = _resolve_target(name, name_option, hostname, zone)
    _check_scope(target, all_namespaces=all_namespaces)
    if all_namespaces:
        return await _undrain_everywhere(session, target, reason, timeout_s if wait else None)
    call = _build_call(session, target, "undrain", reason)
    period = await failed_stops.from_now(session, wait=wait)
    message = f"{target.name} is no longer drained"
    result = await session.change(call, target.kind, message, unless=" had no drain ")
    if result is None or not wait:
        return 0
    return await wait_undrained(session, target, timeout_s=timeout_s, period=period)


async def _undrain_everywhere(
    session: Session, host: Target, reason: str, timeout_s: float | None
) -> int:
    """With a timeout, also wait in one namespace after another."""
    call = hosts.change(host.name, "undrain", reason=reason)
    message = f"{host.name} is no longer drained in any namespace"
    result = await session.change(call, "host", message, unless=" had no drain ")
    if result is None or timeout_s is None:
        return 0
    clock = asyncio.get_running_loop().time
    deadline = clock() + timeout_s
    for part in result.namespaces:
        scoped = replace(session, settings=replace(session.settings, namespace=part.namespace))
        period = await failed_stops.from_now(scoped, wait=True)
        left_s = max(0.0, round(deadline - clock(), 1))
        if status := await wait_undrained(scoped, host, timeout_s=left_s, period=period):
            return status
    return 0


@command(executor, "cordon", is_change=True)
@_target_options
@_OPTIONAL_REASON
@_EXPIRES
async def cordon(
    session: Session,
    *,
    name: str | None,
    name_option: str | None,
    hostname: str | None,
    zone: str | None,
    reason: str,
    expires_in_s: float | None,
) -> None:
    """Stop assigning shards to an executor, host or zone. It is not emptied."""
    target = _resolve_target(name, name_option, hostname, zone)
    call = _build_call(session, target, "cordon", reason, expires_in_s=expires_in_s)
    await session.change(call, target.kind, f"{target.name} is cordoned")


@command(executor, "uncordon", is_change=True)
@_target_options
@_OPTIONAL_REASON
async def uncordon(
    session: Session,
    *,
    name: str | None,
    name_option: str | None,
    hostname: str | None,
    zone: str | None,
    reason: str,
) -> None:
    """End a cordon, so that the target can receive shards again."""
    target = _resolve_target(name, name_option, hostname, zone)
    call = _build_call(session, target, "uncordon", reason)
    message = f"{target.name} is no longer cordoned"
    await session.change(call, target.kind, message, unless=" had no cordon ")


def _build_call(
    session: Session, target: Target, verb: Verb, reason: str, *, expires_in_s: float | None = None
) -> Call[Any]:
    build = _VERB_CALLS[target.kind]
    return build(session.namespace, target.name, verb, reason, expires_in_s=expires_in_s)


@command(executor, "evict", is_change=True)
@click.option(
    "--executor", "name_option", metavar="NAME", help="Alternative to the positional argument."
)
@click.argument("name", required=False)
@click.option("--reason", required=True, help="Reason to record in the event log.")
@click.option(
    "--force", is_flag=True, help="Skip the lease wait. A shard may then have two owners."
)
@click.option("--incarnation", help="Evict only this incarnation, as printed by `executor show`.")
@prompts.yes_option
async def evict(
    session: Session,
    *,
    name: str | None,
    name_option: str | None,
    reason: str,
    force: bool,
    incarnation: str | None,
    yes: bool,
) -> None:
    """Remove an executor. Its shards move when its lease expires."""
    target = _resolve_target(name, name_option).name
    skip = yes or not force or session.is_dry_run
    prompts.confirm(
        "If the executor is still running, its shards will have two owners.", target, skip=skip
    )
    call = calls.evict_executor(
        session.namespace, target, reason, force=force, incarnation=incarnation
    )
    result = await session.change(call, "executor", f"{target} is evicted")
    if result is not None and result.warning:
        session.warn([result.warning])
