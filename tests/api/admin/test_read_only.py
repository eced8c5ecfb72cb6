"""Status, chart and metrics requests leave the leader's soft state unchanged.

Only the controller's step may change that state. The test turns the step off on a real node, and
compares the serialized soft state before and after each request.

`api` is a client of that `node`. `create_uneven_namespace` creates a namespace with three executors
and eight shards that report loads, and returns its URL path.
"""

import pickle
from math import inf

import pytest

from coordinator.core.controller.controller import Controller, Step
from tests.api.client import namespace_name
from tests.api.namespaces import create_uneven_namespace

pytestmark = pytest.mark.asyncio(loop_scope="session")

READS = ("balance", "balance/placement", "balance/series", "balance/plan", "executors", "shards/k0")


def snapshot(soft):
    """Pickle each attribute of the soft state, leaving out caches of derived values."""
    caches = {"roster", "totals", "_loads", "_changed", "_recent_mean"}

    def fields(part):
        names = getattr(part, "__slots__", None) or getattr(part, "__dict__", ())
        return {name: getattr(part, name) for name in names if name not in caches} or part

    return {name: pickle.dumps(fields(part)) for name, part in fields(soft).items()}


async def test_reads_do_not_change_soft_state(api, node, monkeypatch):
    path = await create_uneven_namespace(api)
    # A step now returns no commands and asks to run again in 1 s. Stalls extend no timers.
    monkeypatch.setattr(Controller, "step", lambda _self, _state, now, _ms: Step((), now + 1.0))
    monkeypatch.setattr(Controller, "record_stall", lambda *_: None)
    soft = node.leader.current()._soft_states[namespace_name(path)]
    # Make periodic work overdue, so that a read that did it would be noticed: taking a utilisation
    # sample, computing the hashing baseline, and forgetting a version that no executor runs.
    soft.balancer.running_pass = soft.samples.running_baseline = soft.samples.baseline = None
    soft.samples.sampled_at = soft.samples.baseline_at = -inf
    soft.rollout.versions_since["gone"] = 0.0
    before = snapshot(soft)
    for url in ("/metrics", *(f"{path}/{read}" for read in READS)):
        assert (await api.get(url)).status == 200, url
        assert snapshot(soft) == before, url
