"""A dry run of a `shardctl` command gives the same warnings as the real run.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there. The namespace has a lease of 20 s, and its balancer is off.
In each case, the executor e1 in the zone "eu" runs the shards "a" and "b". A result's `warnings`
are the lines of stderr that begin with "warning:".
"""

from typing import NamedTuple

import pytest

from shard_coordinator import Operator
from tests.api.nodes import cluster_settings, running_nodes
from tests.client.cli.running import shardctl_at
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


class Case(NamedTuple):
    command: str
    warning: str  # a part of the last warning
    earlier_command: str = ""
    warning_count: int = 1


CASES = [
    Case("pool set eu --prefix eu/ --zone typo", "no executor accepts shards in pool 'eu'"),
    # This pool takes the only executor away from the pool "default", which has all other shards.
    Case("pool set eu --prefix eu/ --zone eu", "no executor accepts shards in pool 'default'"),
    Case("namespace update {namespace} --set max_shards_per_executor=1", "leaves room for 1"),
    Case("namespace create {namespace} --set lease_ttl_s=60", "to apply lease_ttl_s 20.0 -> 60"),
    Case(
        "executor cordon e1 --expires-in 1h",
        "replaces its expiry (never)",
        earlier_command="executor cordon e1",
    ),
    Case(
        "executor drain e1 --reason r",
        "replaces its expiry (20",  # the start of a date
        earlier_command="executor drain e1 --reason r --expires-in 1h --force --yes",
    ),
    Case("executor undrain e1", "had no drain"),
    Case("executor uncordon e1", "had no cordon"),
    # These two also warn that the target had no drain or cordon of its own.
    Case(
        "executor uncordon e1",
        "still covers e1",
        earlier_command="executor cordon --zone eu",
        warning_count=2,
    ),
    Case(
        "executor undrain --zone eu",
        "still covers e1",
        earlier_command="executor cordon e1",
        warning_count=2,
    ),
    Case("shard unpin a", "was not pinned"),
    Case("shard undrain a", "was not parked"),
    Case("shard pin a --to e1", "stays parked", earlier_command="shard park a --reason r"),
    Case(
        "balance resume", "while balancer.mode is off", earlier_command="balance pause --reason r"
    ),
    # This command gives up an interrupted restore of a backup, which holds back the shards.
    Case("backup abandon --yes", "no restore was holding"),
]


@pytest.mark.heavy
@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.command}: {case.warning}")
async def test_a_dry_run_and_its_real_run_give_the_same_warning(
    shardctl, new_executor, namespace, case
):
    command = case.command.format(namespace=namespace)
    await shardctl("shard declare a b")
    async with new_executor("e1", zone="eu") as executor:
        await until(lambda: len(executor.running()) == 2)
        if case.earlier_command:
            assert (await shardctl(case.earlier_command)).status == 0
        dry_run = await shardctl(f"{command} --dry-run")
        real_run = await shardctl(command)
    assert (dry_run.status, real_run.status) == (0, 0)
    assert len(real_run.warnings) == case.warning_count
    assert case.warning in real_run.warnings[-1]
    assert dry_run.warnings == real_run.warnings
    assert "no longer" not in real_run.err  # none of these commands ends anything


@pytest.mark.parametrize(
    ("begin", "end", "message"),
    [
        ("shard park a --reason r", "shard unpark a", "a is no longer parked"),
        ("executor cordon --zone eu", "executor uncordon --zone eu", "eu is no longer cordoned"),
    ],
)
async def test_a_command_that_ends_something_says_so(shardctl, begin, end, message):
    await shardctl("shard declare a")
    await shardctl(begin)
    assert message in (await shardctl(end)).err


@pytest.mark.long
async def test_a_warning_arrives_intact_through_the_leader_and_through_followers():
    settings = cluster_settings(count=3)
    async with (
        running_nodes(*settings),
        Operator([node_settings.api_url for node_settings in settings]) as operator,
    ):
        await operator.create_namespace("jobs")
        for node_settings in settings:
            command = "-n jobs executor undrain --zone 'zoë, 1%'"
            result = await shardctl_at(node_settings.api_url, command)
            assert "warning: zone zoë, 1% had no drain of its own" in result.warnings
