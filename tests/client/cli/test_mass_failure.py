"""In a mass failure, many executors are silent, and failover pauses until an operator proceeds.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). That node has no
mass failure. `scripted_server` stands in for one that has.
"""

import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.client.cli.running import shardctl_at
from tests.client.scripted import ok, scripted_server

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_without_a_mass_failure_proceed_has_nothing_to_do(shardctl):
    assert ["state", "none"] in (await shardctl("mass-failure status")).rows
    preview = await shardctl("mass-failure proceed --reason x --dry-run")
    assert "would fail over 0 unresponsive executors" in preview.err
    result = await shardctl("mass-failure proceed --reason 'rack 4' --yes")
    assert result.status == 0
    assert "no mass failure in" in result.err


async def test_proceed_needs_a_reason_and_a_confirmation(shardctl):
    assert (await shardctl("mass-failure proceed")).status == cli_errors.USAGE
    unconfirmed = await shardctl("mass-failure proceed --reason 'rack 4'")
    assert unconfirmed.status == cli_errors.USAGE
    assert "pass --yes" in unconfirmed.err


async def test_proceed_reports_how_many_executors_it_fails_over():
    response = {"namespace": "jobs", "state": "proceeded", "given_up": 3}
    async with scripted_server(ok(response)) as node:
        result = await shardctl_at(node.url, "-n jobs mass-failure proceed --reason x --yes")
    assert result.err == "failing over 3 unresponsive executors in jobs\n"


async def test_cluster_check_warns_of_a_mass_failure():
    alarm = {"namespace": "jobs", "alarm": "mass_failure", "state": "holding", "since": "2026"}
    response = {"cluster_id": "c", "leader": "n1", "term": 3, "nodes": [], "alarms": [alarm]}
    async with scripted_server(ok(response)) as node:
        result = await shardctl_at(node.url, "cluster check")
    assert result.status == 1
    assert result.out == (
        "WARNING: mass_failure in jobs: many executors are unresponsive and failover is paused;"
        " leader n1\n"
    )
