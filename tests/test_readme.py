"""Runs the examples of the README and docs/curl-tour.md against real nodes.

The tour walks through the HTTP API with curl: two executors join, a shard moves from e1 to e2, and
the host of e2 is drained.

The last two tests check the make targets and the Python version that the README names.
"""

import asyncio
import json
import os
import re
import sys
import tomllib
from pathlib import Path

import pytest

from tests.asgi.examples import write_examples
from tests.docs.shell import open_shell, transcripts
from tests.rig.nodes import running_nodes
from tests.wheel.readme import check_example

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text()
TOUR = "\n".join(
    re.findall(r"```bash\n(.*?)```", (ROOT / "docs/curl-tour.md").read_text(), re.DOTALL)
)


@pytest.fixture
async def cluster(tmp_path):
    async with running_nodes(tmp_path) as nodes:
        yield nodes


@pytest.mark.long
async def test_the_http_tour_moves_a_shard_and_drains_its_owner_through_any_node(cluster):
    for number, url in enumerate(cluster.urls):
        # Each node in turn serves the whole tour, leader or not.
        text = TOUR.replace("/namespaces/tour", f"/namespaces/tour-{number}")
        process = await asyncio.create_subprocess_exec(
            *("/bin/bash", "-euo", "pipefail", "-c", text),
            env={**os.environ, "API": url},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        async with asyncio.timeout(50):
            output, errors = await process.communicate()
        assert process.returncode == 0, errors.decode()
        responses = [json.loads(line) for line in output.splitlines() if line]
        # An error response has both of these fields.
        problems = [
            response for response in responses if "reason" in response and "status" in response
        ]
        assert problems == []
        # Only the lookups, before and after the move, respond with an owner's address.
        lookups = [response for response in responses if "address" in response]
        assert [lookup["executor"] for lookup in lookups] == ["e1", "e2"]
        # The routing table's update announces the move.
        (delta,) = [response for response in responses if response.get("kind") == "delta"]
        # The tour's shard has the key "orders".
        assert delta["moving"] == {"orders": "e2"}
        # The assignments ask e1 to run the shard and to release it, and after the drain ask e2 to
        # release it.
        states = [
            response["assignments"][0]["state"]
            for response in responses
            if response.get("assignments")
        ]
        assert states == ["run", "release", "release"]
        (drain,) = responses[-1]["drains"]
        assert (drain["state"], drain["shards_moved"]) == ("drained", 1)


@pytest.mark.long
def test_the_web_example_keeps_a_board_in_one_worker_and_saves_it():
    """`check_example` asserts that two requests reach one worker, and that Ctrl-C saves."""
    check_example(Path(sys.executable).parent)


@pytest.mark.long
async def test_the_executor_example_is_looked_up_and_drained_over_http(cluster, tmp_path):
    write_examples("README.md", tmp_path)
    page = README.replace("http://127.0.0.1:7070", cluster.urls[0])
    async with open_shell(tmp_path, SHARDCTL_ENDPOINTS=cluster.urls[0]) as shell:
        for command, output in transcripts(page):
            await shell.run(command, output)


def test_every_make_target_that_the_readme_names_exists():
    makefile = (ROOT / "Makefile").read_text()
    targets = set(re.findall(r"^([a-z-]+):", makefile, re.MULTILINE))
    referenced = set(re.findall(r"(?:^|`)make ([a-z-]+)", README, re.MULTILINE))
    assert referenced
    assert referenced <= targets


def test_the_readme_names_the_python_that_the_package_asks_for():
    package = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert package["requires-python"] == ">=3.11"
    assert "Python ≥ 3.11" in README
