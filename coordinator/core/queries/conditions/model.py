"""A row of the table of conditions, and what its detector reads and yields."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import Literal, NamedTuple

from coordinator.core.placement.fleet_summary import Fleet
from coordinator.core.queries.pools import PoolStatus
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState


class Severity(StrEnum):
    """Who is told about a condition. Each severity also has the effects of those before it."""

    INFO = "info"
    """`shardctl status` and the dashboard show it."""
    NOTICE = "notice"
    """`cluster check` prints it, and the `hold` metric is 1."""
    WARNING = "warning"
    """`cluster check` exits with 1."""
    BLOCKING = "blocking"
    """`cluster check --for-restart` exits with 1."""


@dataclass(frozen=True, slots=True)
class Observation:
    """A namespace as its leader sees it at one moment."""

    namespace: NamespaceState
    soft: SoftState
    fleet: Fleet
    pools: list[PoolStatus]
    """Empty without pools and ceilings."""
    blamed: Collection[str]
    """The keys of the shards that fail everywhere while others work."""
    now: float
    at_ms: int


class Finding(NamedTuple):
    """One occurrence of a condition."""

    message: str
    reason: str = ""
    """Selects the remedy. By default, it is the condition's kind."""
    severity: Severity | None = None
    """Set if this occurrence is less severe than its condition."""
    retry_in_s: float | None = None
    """Seconds until the leader acts by itself, if that is scheduled."""
    affects_few: bool = False
    """Whether only a few shards fail while others work. That opens a ticket instead of a page."""
    names: Mapping[str, str] = MappingProxyType({})
    """What the words in capitals in the remedy's commands stand for, such as `KEY`."""


class Alert(NamedTuple):
    """A rule in configs/prometheus/alerts.yml, into which `make rewrite` copies these values."""

    name: str
    severity: Literal["page", "ticket"]
    for_minutes: int = 0
    reads_hold: bool = True
    """False if the rule needs another series: for its labels, or because every node serves it."""


class Condition(NamedTuple):
    """A fault or delay: how it is detected, who is told, and how to end it."""

    kind: str
    detect: Callable[[Observation], Iterator[Finding]]
    """Runs at every scrape, so it must not read every shard. The manual quotes its docstring."""
    severity: Severity
    alert: Alert | None
    remedies: Mapping[str, str]
    """By reason. `{ctl}`, `{set}` and `{proceed}` stand for commands of `shardctl`. A word in
    capitals in a command is replaced from `Finding.names`, or else left to the reader."""
