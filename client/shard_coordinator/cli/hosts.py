"""The requests for a host in all namespaces."""

from dataclasses import replace
from typing import Final, Literal

from msgspec import Struct

from shard_coordinator import errors
from shard_coordinator.cli.console import print_status
from shard_coordinator.cli.session import Session
from shard_coordinator.network import calls
from shard_coordinator.network.calls import Call
from shard_coordinator.views import DrainView

_NAMED_MAX: Final = 10


class HostInNamespace(Struct, frozen=True):
    """A host's part in one namespace."""

    namespace: str
    shards: int
    drain: DrainView | None


class HostSummary(Struct, frozen=True):
    """A host, with the totals of its drains."""

    host: str
    state: str
    result: str
    shards_left: int
    shards_moved: int
    shards_starting: int
    shards_failing: int
    warnings: list[str]
    namespaces: list[HostInNamespace]
    shards_failed_once: int = 0


def show(host: str) -> Call[HostSummary]:
    """Get a host and its drains."""
    return calls.read_from_leader(_path(host), HostSummary)


def change(host: str, verb: Literal["drain", "undrain"], **body: object) -> Call[HostSummary]:
    """Begin or end a host's drains."""
    return calls.mutation("POST", f"{_path(host)}/{verb}", HostSummary, body)


def _path(host: str) -> str:
    return f"/v1/hosts/{calls.quote_segment(host)}"


async def mention_other_namespaces(session: Session, host: str) -> None:
    """Say in which other namespaces the host is still in service."""
    try:
        summary = await session.operator.connection.send(
            replace(show(host), is_optional=True), timeout_s=session.settings.timeout_s
        )
    except errors.ShardCoordinatorError:
        return  # a token may be for this namespace only; the drain itself has succeeded
    undrained = (part.namespace for part in summary.namespaces if part.drain is None)
    if others := [name for name in undrained if name != session.namespace]:
        more = f" and {len(others) - _NAMED_MAX} more" if len(others) > _NAMED_MAX else ""
        print_status(
            f"note: {host} also runs executors of {', '.join(others[:_NAMED_MAX])}{more};"
            " to empty the machine, pass --all-namespaces"
        )
