"""`shardctl cluster check` names the edits of a namespace's settings that have no effect.

`edit` stands for a reload, which tests/test_process.py runs with a real process.
"""

import re

import pytest

from shard_coordinator import Operator
from tests.api.nodes import cluster_settings, running_nodes
from tests.client.cli.running import shardctl_at
from tests.waiting import until

ROOMS = '[namespaces.rooms]\nkind = "open"\n[namespaces.rooms.policy]\n'
FIRST = 'on_lease_loss = "continue"\nbalancer.max_in_flight = 32\nbalancer.budget_window_s = 60\n'


@pytest.fixture
async def node():
    async with running_nodes(*cluster_settings(extra_toml=ROOMS + FIRST)) as (node,):
        await until(lambda: "rooms" in node.store.state.namespaces)
        yield node


def edit(node, text):
    node.config_report.listed_namespaces = cluster_settings(extra_toml=text)[0].namespaces


async def notices(node):
    result = await shardctl_at(node.settings.api_url, "cluster check")
    assert result.status == 0, result.out
    return [line for line in result.lines if line.startswith("notice: n1: the settings")]


@pytest.mark.parametrize(
    ("policy", "field"),
    [
        (FIRST.replace("continue", "stop"), "on_lease_loss=stop"),
        (
            FIRST + 'balancer.mode = "off"\nlease_ttl_s = "1m"',
            "lease_ttl_s=60.0 --set balancer.mode=off",
        ),
        (
            FIRST + """pools = [{name = "eu", prefixes = ["it's eu/"], zones = ["eu"]}]""",
            "'pools=[{",
        ),
    ],
)
async def test_an_edit_is_named_with_a_command_that_applies_it(node, policy, field):
    assert await notices(node) == []
    edit(node, ROOMS + policy)
    (notice,) = await notices(node)
    command = re.search("`shardctl (.*)`", notice)[1]
    assert command.startswith(f"namespace update rooms --set {field}")
    assert (await shardctl_at(node.settings.api_url, command)).status == 0
    assert await notices(node) == []


async def test_an_operators_change_of_a_field_that_the_file_omits_is_no_notice(node):
    async with Operator(node.settings.api_url) as operator:
        await operator.change_policy("rooms", {"lease_ttl_s": 20})
    assert await notices(node) == []


async def test_a_restored_field_that_the_file_omits_is_no_notice(node):
    """Like a restore, this creates a namespace with a policy that nobody has updated since."""
    policy = {"pools": [{"name": "eu", "prefixes": ["eu/"], "zones": ["eu"]}], "lease_ttl_s": 20}
    async with Operator(node.settings.api_url) as operator:
        await operator.create_namespace("restored", kind="open", policy=policy)
    listed = '[namespaces.restored]\nkind = "open"\n'
    edit(node, listed)
    assert await notices(node) == []
    edit(node, listed + "policy.lease_ttl_s = 30")
    (notice,) = await notices(node)
    assert notice.endswith("`shardctl namespace update restored --set lease_ttl_s=30.0`")


async def test_an_edit_of_the_kind_is_named(node):
    edit(node, '[namespaces.rooms]\nkind = "fixed"\nshard_count = 4')
    (notice,) = await notices(node)
    assert "kind or shard_count differs" in notice
