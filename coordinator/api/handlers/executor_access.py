"""Checks which executor and incarnation a request may act for."""

from typing import Final

from coordinator.api.auth.permissions import Caller
from coordinator.api.dispatch.context import BaseContext
from coordinator.api.http.problems import ApiError, invalid
from coordinator.core.state.namespace import NamespaceState

_WRONG_HOST: Final = "the token is limited to executors on other hosts"


def incarnation_of(ctx: BaseContext) -> str:
    """Return the incarnation that the query must name."""
    incarnation = ctx.query.get("incarnation")
    if not incarnation:
        raise invalid("incarnation", "is missing")
    return incarnation


def check_token_hosts(
    caller: Caller, state: NamespaceState | None, executor: str, host: str
) -> None:
    """The limit covers both the reported host and the one that the executor is registered on."""
    hosts = caller.hosts
    old_host = None if state is None else _host_of(state, executor)
    if not hosts.admits(host) or (old_host is not None and not hosts.admits(old_host)):
        raise ApiError("forbidden", _WRONG_HOST)


def _host_of(namespace: NamespaceState, executor: str) -> str | None:
    """Return the host of an executor that is registered or restarting."""
    record, reservation = namespace.executors.get(executor), namespace.reservations.get(executor)
    if record is not None:
        return record.profile.host
    return None if reservation is None else reservation.host


def check_host_scope(
    caller: Caller, namespace: NamespaceState, executor: str, incarnation: str
) -> None:
    """Enforce the token's host limit.

    A closed incarnation is exempt: the caller only has to know its id.
    """
    hosts = caller.hosts
    if not hosts or (executor, incarnation) in namespace.closed:
        return
    record = namespace.executors.get(executor)
    if record is None or not hosts.admits(record.profile.host):
        raise ApiError("forbidden", _WRONG_HOST)
