"""The public `Health` record, and the text of its metrics."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from shard_coordinator.executor.jobs.metrics import BUCKETS_S, RunCounts

_GAUGES: Final = {
    "ready": "1 if the readiness check passes.",
    "has_lease": "1 if the executor may run shards.",
    "shards": "Shards that have started.",
    "shards_failing": "Started shards whose task or scheduled job is failing.",
    "oldest_work_seconds": "Age of the oldest running job or in_use() block.",
    "job_late_seconds": "How long the most overdue scheduled run has waited.",
    "loop_blocked_seconds": "How long liveness and readiness have waited for the event loop.",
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


def format_metrics(
    namespace: str,
    executor: str,
    values: Mapping[str, float],
    jobs: Mapping[str, RunCounts] | None = None,
) -> str:
    """Return every gauge, and the totals of each job. Gauges without a value are 0."""
    labels = f'namespace="{_escaped(namespace)}",executor="{_escaped(executor)}"'
    lines = []
    for name, description in _GAUGES.items():
        lines += [_header(name, "gauge", description), _sample(name, labels, values.get(name, 0))]
    if jobs:
        # Prometheus itself sets the label `job`.
        lines += _job_lines({f'{labels},job_name="{_escaped(job)}"': jobs[job] for job in jobs})
    return "".join(lines)


def _job_lines(by_labels: Mapping[str, RunCounts]) -> Iterator[str]:
    yield _header("job_runs_total", "counter", "Runs that have begun, including retries.")
    for labels, counts in by_labels.items():
        yield _sample("job_runs_total", labels, counts.runs)
    yield _header("job_failures_total", "counter", "Runs that have raised or timed out.")
    for labels, counts in by_labels.items():
        yield _sample("job_failures_total", labels, counts.failures)
    yield _header("job_duration_seconds", "histogram", "Durations of the runs that have ended.")
    for labels, counts in by_labels.items():
        for bound_s, count in zip(BUCKETS_S, counts.buckets, strict=True):
            bound = "+Inf" if bound_s == math.inf else bound_s
            yield _sample("job_duration_seconds_bucket", f'{labels},le="{bound}"', count)
        yield _sample("job_duration_seconds_sum", labels, counts.duration_s)
        yield _sample("job_duration_seconds_count", labels, counts.buckets[-1])


def _header(name: str, kind: str, description: str) -> str:
    return f"# HELP shard_executor_{name} {description}\n# TYPE shard_executor_{name} {kind}\n"


def _sample(name: str, labels: str, value: float) -> str:
    return f"shard_executor_{name}{{{labels}}} {round(value, 3)}\n"


def _escaped(label: str) -> str:
    return label.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
