"""The fleet benchmark's compared rules and its command."""

import asyncio
import json
import subprocess
import sys

import pytest

from bench.fleet.peers import PEERS, under
from tests.fleet.harness import Case, run


@pytest.mark.parametrize(("peer", "shards", "moves"), [("uber", 100, 22), ("mergify", 40, 4)])
def test_a_peer_rule_alone_moves_shards_at_its_pace(peer, shards, moves):
    async def scenario(fleet):
        fleet.workload.reporting = "none"
        await fleet.warm_up(1, shards=shards, seconds=20)
        fleet.event("join")
        fleet.join(1)
        await asyncio.sleep(66)

    assert run(under(PEERS[peer], scenario), Case()).moves == moves


def bench(*arguments):
    command = [sys.executable, "-m", "bench", "fleet", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_the_comparison_prints_a_table_of_all_methods():
    result = bench("scale_out", "--size", "3", "--compare", "--json")
    *rows, summary = map(json.loads, result.stdout.splitlines())
    assert summary["tables"][0]["head"][1:] == ["ours", "uber", "mergify"]
    assert {row["name"]: row["value"] for row in rows}["scale_out_mergify_moves"] == 6
    assert result.returncode == (1 if summary["failures"] else 0)


@pytest.mark.parametrize(
    ("argument", "message"),
    [("nothing", "unknown scenario"), ("--seeds=5-2", "such as 0-9"), ("--size=1", "at least 3")],
)
def test_bad_arguments_are_explained(argument, message):
    result = bench(argument)
    assert result.returncode == 2
    assert message in result.stderr
