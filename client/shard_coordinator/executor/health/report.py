"""The public `Health` record, and the text of its metrics."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

_GAUGES: Final = {
    "ready": "1 if the readiness check passes.",
    "has_lease": "1 if the executor may run shards.",
    "shards": "Shards that have started.",
    "shards_failing": "Started shards whose task or scheduled job is failing.",
    "oldest_work_seconds": "Age of the oldest running job or in_use() block.",
    "job_late_seconds": "How long the most overdue scheduled run has waited.",
    "loop_blocked_seconds": "How long a health check has been waiting for the event loop.",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The result of `Executor.health`."""

    is_live: bool
    """False if only a restart helps: the executor has failed, or its event loop is stuck."""
    is_ready: bool
    """Whether a rollout may continue."""
    reason: str
    """Why the executor is not ready, or empty. It never quotes a shard's key or an error."""
    metrics: str = field(repr=False)
    """The executor's metrics, in Prometheus' text format."""


def format_metrics(namespace: str, executor: str, values: Mapping[str, float]) -> str:
    """Return every gauge. Those without a value are 0."""
    labels = f'namespace="{_escaped(namespace)}",executor="{_escaped(executor)}"'
    return "".join(
        f"# HELP shard_executor_{name} {description}\n"
        f"# TYPE shard_executor_{name} gauge\n"
        f"shard_executor_{name}{{{labels}}} {round(values.get(name, 0), 3)}\n"
        for name, description in _GAUGES.items()
    )


def _escaped(label: str) -> str:
    return label.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
