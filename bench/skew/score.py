"""Scores the responses that one system gave in one run."""

from collections.abc import Sequence
from typing import NamedTuple

from bench.skew.scenes import Request, Scene
from tests.rig.results import percentile


class Response(NamedTuple):
    request: Request
    latency_s: float
    """Counted from the time at which the request was due."""
    worker: str | None
    """None if the request failed."""


class Score(NamedTuple):
    """A request is *bad* if it failed or was slow."""

    bad_percent: float
    hot_bad_percent: float
    others_bad_percent: float
    median_s: float
    p99_s: float
    worker_changes: int
    """How often a key's response came from another worker than its previous one."""


def score(scene: Scene, responses: Sequence[Response]) -> Score:
    """Score the requests that were due from time 0. One that failed counts as the timeout."""
    latencies_s: dict[bool, list[float]] = {True: [], False: []}
    worker_by_key: dict[str, str] = {}
    worker_changes = 0
    for request, latency_s, worker in sorted(responses, key=_answered_s):
        if request.due_s >= 0:
            latencies_s[request.is_hot].append(scene.timeout_s if worker is None else latency_s)
        if worker is not None:
            has_changed = worker_by_key.get(request.key, worker) != worker
            worker_changes += has_changed and request.due_s >= 0
            worker_by_key[request.key] = worker

    def bad_percent(some_s: Sequence[float]) -> float:
        return round(100 * sum(one_s > scene.slow_s for one_s in some_s) / len(some_s), 1)

    all_s = sorted(latencies_s[True] + latencies_s[False])
    return Score(
        bad_percent(all_s),
        bad_percent(latencies_s[True]),
        bad_percent(latencies_s[False]),
        round(percentile(all_s, 0.5), 3),
        round(percentile(all_s, 0.99), 3),
        worker_changes,
    )


def _answered_s(response: Response) -> float:
    return response.request.due_s + response.latency_s
