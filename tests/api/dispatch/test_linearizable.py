"""Only a linearizable read has a quorum confirm the leader.

The test counts the calls of `Consensus.when_confirmed`, which requests one such confirmation.
"""

from unittest.mock import Mock

import pytest

from tests.api.client import ready_node_and_client


@pytest.mark.parametrize("path", ["balance", "executors", "routing"])
async def test_linearizable_read_confirms_leadership_once(
    path: str, monkeypatch: pytest.MonkeyPatch
):
    async with ready_node_and_client() as (node, api):
        ns_path = await api.create_namespace()
        when_confirmed = Mock(wraps=node.consensus.when_confirmed)
        monkeypatch.setattr(node.consensus, "when_confirmed", when_confirmed)
        assert (await api.get(f"{ns_path}/{path}")).status == 200
        assert when_confirmed.call_count == 0
        assert (await api.get(f"{ns_path}/{path}?consistency=linearizable")).status == 200
        assert when_confirmed.call_count == 1
