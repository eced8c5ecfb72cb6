"""Lists a namespace's holds: the current findings of the table of conditions."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from coordinator.core.placement.fleet_summary import Fleet
from coordinator.core.queries.commands import fill_commands
from coordinator.core.queries.conditions.model import Observation, Severity
from coordinator.core.queries.conditions.table import CONDITIONS
from coordinator.core.queries.pools import pool_statuses
from coordinator.core.queries.shard_health import blamed_keys
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

# A reason that two conditions share, such as `stale_data`, is listed by only one of them.
_REMEDIES: Final = {reason: text for row in CONDITIONS for reason, text in row.remedies.items()}


@dataclass(frozen=True, slots=True)
class NamespaceHold:
    """A current fault of a namespace, or a delay of its failover, assignment or balancing."""

    kind: str
    reason: str
    message: str
    severity: Severity
    retry_in_s: float | None
    affects_few: bool
    names: Mapping[str, str] = field(default_factory=dict)
    """See `Finding.names`."""

    @property
    def needs_attention(self) -> bool:
        """Whether `cluster check` fails."""
        return self.severity in (Severity.WARNING, Severity.BLOCKING)


def remedy(namespace: str, reason: str, names: Mapping[str, str] | None = None) -> str:
    """How to end a hold with this reason and these `NamespaceHold.names`."""
    ctl = f"shardctl -n {namespace}"
    text = _REMEDIES[reason].format(
        ctl=ctl,
        set=f"shardctl namespace update {namespace} --set",
        proceed=f"{ctl} mass-failure proceed --reason TEXT",
    )
    return fill_commands(text, names or {})


def list_holds(
    namespace: NamespaceState, soft: SoftState, fleet: Fleet, now: float, at_ms: int
) -> list[NamespaceHold]:
    """The current holds, at most one per kind and reason."""
    pools = pool_statuses(namespace, soft, fleet) if namespace.has_limits else []
    seen = Observation(namespace, soft, fleet, pools, blamed_keys(namespace, soft), now, at_ms)
    return [
        NamespaceHold(
            kind=condition.kind,
            reason=finding.reason or condition.kind,
            message=finding.message,
            severity=finding.severity or condition.severity,
            retry_in_s=finding.retry_in_s,
            affects_few=finding.affects_few,
            names=finding.names,
        )
        for condition in CONDITIONS
        for finding in condition.detect(seen)
    ]
