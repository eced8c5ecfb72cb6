"""Only a linearizable read asks a quorum to confirm the leader.

The test counts the calls of `Consensus.when_confirmed`, which requests one such confirmation.
"""

import pytest

from tests.api.client import api_client
from tests.api.nodes import cluster_settings, running_nodes
from tests.waiting import until


@pytest.mark.parametrize("path", ["balance", "executors", "routing"])
async def test_linearizable_read_confirms_leadership_once(
    path: str, monkeypatch: pytest.MonkeyPatch
):
    async with running_nodes(*cluster_settings()) as (node,), api_client(node) as caller:

        async def is_leader() -> bool | None:
            return (await caller.get("/leader")).status == 200 or None

        await until(is_leader)
        ns_path = await caller.create_namespace()
        calls = 0
        confirm = node.consensus.when_confirmed

        def count_and_confirm(*args, **kwargs):
            nonlocal calls
            calls += 1
            return confirm(*args, **kwargs)

        monkeypatch.setattr(node.consensus, "when_confirmed", count_and_confirm)
        assert (await caller.get(f"{ns_path}/{path}")).status == 200
        assert calls == 0
        assert (await caller.get(f"{ns_path}/{path}?consistency=linearizable")).status == 200
        assert calls == 1
