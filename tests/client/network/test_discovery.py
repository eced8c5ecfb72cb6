"""`Discovery` trusts another cluster only at a configured endpoint, and only if its own is gone.

The client is configured with `CONFIGURED`, and has learned `LEARNED` from the cluster "ours".
`test_members.py` covers whole clients.
"""

import random

import pytest

from shard_coordinator import errors
from shard_coordinator.network.discovery import OTHER_CLUSTER, Discovery, cluster_hash
from shard_coordinator.network.endpoints import Endpoints
from shard_coordinator.network.transport import Response

CONFIGURED, LEARNED = "https://configured", "https://learned"


def response_of(cluster):
    headers = {"x-cluster-id": cluster, "x-leader": LEARNED, "x-members": LEARNED}
    return Response(200, headers | {"x-cluster-hash": cluster_hash(cluster)}, b"ok\n")


class Probes:
    """A transport on which one cluster answers every probe."""

    def __init__(self, cluster):
        self.cluster = cluster

    async def request(self, *_, **__):
        return response_of(self.cluster)


async def discovery_whose_probes_reach(cluster):
    endpoints = Endpoints([CONFIGURED], random.Random(0))
    discovery = Discovery(endpoints, Probes(cluster), lambda: 0.0)
    await discovery.accept(CONFIGURED, response_of("ours"), timeout_s=1)
    return discovery


@pytest.mark.parametrize(
    ("url", "probed"),
    [(LEARNED, "other"), (LEARNED, "ours"), (CONFIGURED, "ours")],
    ids=["learned-and-ours-is-gone", "learned", "configured-and-ours-is-running"],
)
async def test_another_cluster_is_refused(url, probed):
    discovery = await discovery_whose_probes_reach(probed)
    with pytest.raises(errors.Unreachable) as raised:
        await discovery.accept(url, response_of("other"), timeout_s=1)
    assert raised.value.reason == OTHER_CLUSTER
    assert discovery.cluster_id == "ours"


async def test_another_cluster_is_adopted_at_a_configured_endpoint_once_ours_is_gone():
    discovery = await discovery_whose_probes_reach("other")
    await discovery.accept(CONFIGURED, response_of("other"), timeout_s=1)
    assert discovery.cluster_id == "other"


async def test_a_learned_address_of_another_cluster_is_not_verified():
    await (await discovery_whose_probes_reach("ours")).verify(LEARNED, timeout_s=1)
    with pytest.raises(errors.Unreachable, match="not a node of the cluster"):
        await (await discovery_whose_probes_reach("other")).verify(LEARNED, timeout_s=1)


@pytest.mark.parametrize(("probed", "chosen"), [("ours", LEARNED), ("other", CONFIGURED)])
async def test_a_learned_leader_gets_requests_only_if_it_is_ours(probed, chosen):
    discovery = await discovery_whose_probes_reach(probed)
    url, _ = await discovery.choose(timeout_s=1, needs_leader=True)
    assert url == chosen
