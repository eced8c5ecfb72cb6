"""The executor, host or zone that a command applies to."""

from typing import Final, NamedTuple

from shard_coordinator import errors, views
from shard_coordinator._support.action_warnings import describe_location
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
