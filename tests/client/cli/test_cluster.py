"""`shardctl cluster` on a healthy cluster of one node, "n1".

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`).
"""

import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.ports import free_port

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_the_cluster_is_shown_and_checked(shardctl, monkeypatch):
    # Other tests have requested missing namespaces from the shared node, which `check` warns of.
    monkeypatch.setattr("coordinator.api.http.missing_namespaces.REMEMBER_S", 0.0)
    status = await shardctl("cluster status")
    assert ["leader", "n1"] in status.rows
    assert ["NODE", "ROLE", "API", "REACHABLE", "HEARD"] in status.rows
    assert "log_bytes" in status.out
    monkeypatch.setattr("shard_coordinator.cli.session.Session.terminal_width", 100)
    assert len((await shardctl("cluster status")).out.splitlines()) <= 12
    assert "log_bytes" in (await shardctl("cluster status -o wide")).out
    check = await shardctl("cluster check")
    assert check.status == 0
    assert check.out.startswith("OK:")


@pytest.mark.parametrize("option", ["--dry-run", ""])
async def test_the_only_node_cannot_transfer_its_leadership(shardctl, option):
    result = await shardctl(f"cluster transfer-leader {option}")
    assert result.status == cli_errors.CONFLICT
    assert "the target peer is not connected" in result.err


async def test_a_running_node_cannot_be_moved(shardctl):
    api, raft = f"http://127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    result = await shardctl(f"cluster move-member n1 --api {api} --raft {raft}")
    assert result.status == cli_errors.CONFLICT
    assert "n1 is still running" in result.err
