"""Status, chart and metrics requests leave the leader's soft state unchanged.

The test turns off the leader's own periodic work on a real node, and compares the serialized soft
state before and after each request.

`api` is a client of that `node`. `create_uneven_namespace` creates a namespace with three executors
and eight shards that report loads, and returns its URL path.
"""

import pickle
from math import inf

import pytest

from coordinator.core.controller.controller import Controller, Step
from coordinator.core.tracking.soft_state import SoftState
from coordinator.node import Node
from tests.api.client import ApiClient, namespace_name
from tests.api.namespaces import create_uneven_namespace

pytestmark = pytest.mark.asyncio(loop_scope="session")

READS = ("balance", "balance/placement", "balance/series", "balance/plan", "executors", "shards/k0")
CACHES_OF_DERIVED_VALUES = {"roster", "totals", "_loads", "_changed", "_recent_mean"}
METHODS_OF_OTHER_PARTS = {"_mean_load"}  # pickling one would include its part's caches


def attributes_without_caches(value: object) -> dict[str, object]:
    names = getattr(value, "__slots__", None) or getattr(value, "__dict__", ())
    ignored = CACHES_OF_DERIVED_VALUES | METHODS_OF_OTHER_PARTS | {"_namespace"}
    if not isinstance(value, SoftState):
        ignored |= {"vanished"}  # it is compared as a part of its own
    return {name: getattr(value, name) for name in names if name not in ignored}


def serialize(soft_state: SoftState) -> dict[str, bytes]:
    """Pickle each part of the soft state. A part without attributes is pickled as it is."""
    parts = attributes_without_caches(soft_state)
    return {
        name: pickle.dumps(attributes_without_caches(part) or part) for name, part in parts.items()
    }


async def test_reads_do_not_change_soft_state(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_uneven_namespace(api)
    # A step now returns no commands and is due again in 1 s. Stalls extend no timers.
    monkeypatch.setattr(Controller, "step", lambda _self, _state, now, _ms: Step((), now + 1.0))
    monkeypatch.setattr(Controller, "record_stall", lambda *_: None)
    # Admission counts the expired leases every second, which reorders the queue of deadlines.
    monkeypatch.setattr(Controller, "expired_executors", lambda *_: {})
    soft_state = node.leader.current()._soft_states[namespace_name(ns_path)]
    # Make periodic work overdue, so that a read that did it would be noticed: taking a utilisation
    # sample, computing the result of plain hashing (the baseline), and forgetting a version that no
    # executor runs.
    soft_state.balancer.running_pass = None
    samples = soft_state.samples
    samples.running_baseline = samples.baseline = None
    samples.sampled_at = samples.baseline_at = -inf
    soft_state.rollout.deploy.seen_at["gone"] = 0.0
    before = serialize(soft_state)
    for url in ("/metrics", *(f"{ns_path}/{read}" for read in READS)):
        assert (await api.get(url)).status == 200, url
        assert serialize(soft_state) == before, url
