"""Detects mistyped host names. The API accepts any name, because executors may start later."""

import difflib
from collections.abc import Iterable
from typing import Final

from shard_coordinator import errors
from shard_coordinator.cli.session import Session, print_status

_MEMBERSHIP_EVENTS: Final = tuple(
    f"executor_{change}" for change in ("joined", "restarted", "left", "lost", "closed")
)


def closest_host(host: str, known: Iterable[str]) -> str | None:
    """Return the host that was probably meant, ignoring case and a missing or extra domain."""
    host, names = host.lower(), {name.lower(): name for name in sorted(known)}
    matches = [
        name for name in names if f"{name}.".startswith(f"{host}.") or host.startswith(f"{name}.")
    ] or difflib.get_close_matches(host, names, n=1)
    return names[matches[0]] if matches else None


async def warn_if_no_executors(session: Session, host: str) -> None:
    """Print a warning, with the closest name, if no executor runs on the host."""
    try:
        known = {view.host for view in await session.operator.executors(session.namespace)}
    except errors.ShardCoordinatorError as error:
        # The change itself succeeded, so this must not affect the exit code.
        print_status(f"warning: could not list the executors on host {host!r}: {error}")
        return
    if host not in known:
        hint = "check the HOST column of `shardctl executor list`"
        if match := closest_host(host, known):
            hint = f"did you mean {match!r}?"
        print_status(
            f"warning: namespace {session.namespace!r} has no executor on host {host!r}; {hint}"
        )


async def was_seen(session: Session, host: str) -> bool:
    """Whether an executor runs on the host, or the event log shows that one did."""
    operator, namespace = session.operator, session.namespace
    if await operator.executors(namespace, host=host):
        return True
    page = await operator.events(namespace, host=host, kinds=_MEMBERSHIP_EVENTS, limit=1)
    return bool(page.events)
