"""The executor, host or zone that a command applies to.

The API accepts any host or zone, because executors may start later. Nodes up to 0.4.0 do not warn
of a typo, so it is also detected here.
"""

from typing import Final, NamedTuple

from shard_coordinator import errors, views
from shard_coordinator._support.action_warnings import describe_location, no_executors
from shard_coordinator.cli.console import print_status
from shard_coordinator.cli.session import Session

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
        return describe_location(self.kind, self.name)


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
    session.warn(no_executors(session.namespace, target.kind, target.name, known))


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
