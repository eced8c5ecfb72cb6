"""The executor, host or zone that a command applies to.

The API accepts any host or zone, because executors may start later. Typos are detected here.
"""

import difflib
from collections.abc import Iterable
from typing import Final, NamedTuple

from shard_coordinator import errors, views
from shard_coordinator.cli.session import Session, print_status

_MEMBERSHIP_EVENTS: Final = tuple(
    f"executor_{change}" for change in ("joined", "restarted", "left", "lost", "closed")
)


class Target(NamedTuple):
    """What to drain or cordon. `kind` names a field of `ExecutorView`: executor, host or zone."""

    kind: str
    name: str

    @property
    def location(self) -> str:
        """Such as "on host 'a'", for messages."""
        return f"{'in' if self.kind == 'zone' else 'on'} {self.kind} {self.name!r}"


def closest_host(host: str, known: Iterable[str]) -> str | None:
    """Return the host that was probably meant, ignoring case and a missing or extra domain."""
    host, names = host.lower(), {name.lower(): name for name in sorted(known)}
    matches = [
        name for name in names if f"{name}.".startswith(f"{host}.") or host.startswith(f"{name}.")
    ] or difflib.get_close_matches(host, names, n=1)
    return names[matches[0]] if matches else None


async def executors_of(session: Session, target: Target) -> list[views.ExecutorView]:
    """Return the target's registered executors."""
    operator, namespace = session.operator, session.namespace
    if target.kind == "executor":
        return [await operator.executor(namespace, target.name)]
    if target.kind == "host":
        return await operator.executors(namespace, host=target.name)
    return [view for view in await operator.executors(namespace) if view.zone == target.name]


async def warn_if_no_executors(session: Session, target: Target) -> None:
    """Print a warning, with the closest name, if a host or zone has no executor."""
    if target.kind == "executor":
        return
    try:
        executors = await session.operator.executors(session.namespace)
    except errors.ShardCoordinatorError as error:
        # The change itself succeeded, so this must not affect the exit code.
        print_status(f"warning: could not list the executors {target.location}: {error}")
        return
    known = {getattr(view, target.kind) for view in executors}
    if target.name not in known:
        hint = f"check the {target.kind.upper()} column of `shardctl executor list -o wide`"
        if match := closest_host(target.name, known):
            hint = f"did you mean {match!r}?"
        print_status(
            f"warning: namespace {session.namespace!r} has no executor {target.location}; {hint}"
        )


async def require_seen(session: Session, target: Target, consequence: str) -> None:
    """Raise NotFound for a host or zone in which no executor is known to have run."""
    if target.kind == "executor" or await executors_of(session, target):
        return
    if target.kind == "host":  # Events record an executor's host, but not its zone.
        page = await session.operator.events(
            session.namespace, host=target.name, kinds=_MEMBERSHIP_EVENTS, limit=1
        )
        if page.events:
            return
    raise errors.NotFound(
        f"no executor is known to have run {target.location}; {consequence}",
        reason="executor_not_found",
    )
