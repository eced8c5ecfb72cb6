"""Runs the examples of the README and docs/quickstart.md against real nodes.

The code is extracted from the pages, by heading or by an HTML comment such as `<!-- tour:`. The
tour is the quickstart's walk through the HTTP API with curl: two executors join, a shard moves from
e1 to e2, and the host of e2 is drained.

The last two tests check the make targets and the Python version that the README names.
"""

import asyncio
import contextlib
import json
import os
import re
import signal
import sqlite3
import sys
import tomllib
from pathlib import Path
from typing import NamedTuple

import pytest

from shard_coordinator import Operator
from tests.rig.nodes import running_nodes
from tests.rig.processes import Processes
from tests.waiting import until
from tests.wheel.readme import check_example

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text()
QUICKSTART = (ROOT / "docs/quickstart.md").read_text()


def tour_script() -> str:
    """The shell blocks after the tour's mark, as one script."""
    text = QUICKSTART.split("<!-- tour:")[1]
    return "\n".join(re.findall(r"```bash\n(.*?)```", text, re.DOTALL))


def first_bash_block(text: str) -> str:
    return re.findall(r"```bash\n(.*?)```", text, re.DOTALL)[0]


@pytest.fixture
async def cluster(tmp_path):
    async with running_nodes(tmp_path) as nodes:
        yield nodes


@pytest.mark.long
async def test_the_http_tour_moves_a_shard_and_drains_its_owner_through_any_node(cluster):
    for number, url in enumerate(cluster.urls):
        # Each node in turn serves the whole tour, leader or not.
        text = tour_script().replace("/namespaces/tour", f"/namespaces/tour-{number}")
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
@pytest.mark.timeout(120)
def test_the_readme_example_counts_in_one_worker_and_saves():
    """`check_example` asserts that two requests reach one worker, and that Ctrl-C saves a 2."""
    check_example(Path(sys.executable).parent)


@pytest.mark.long
@pytest.mark.timeout(120)
async def test_the_quickstart_executors_run_and_a_drain_moves_a_shard(cluster, tmp_path):
    example = QUICKSTART.split("## Run executors")[1].split("\n## ")[0]
    example = example.replace("http://127.0.0.1:7070", cluster.urls[0])
    # The page says to save each Python block as a named file.
    for name, source in re.findall(r"as `(\w+\.py)`:\s+```python\n(.*?)```", example, re.DOTALL):
        (tmp_path / name).write_text(source)
    drain = QUICKSTART.split("<!-- drain:")[1]
    # The shell waits between the sections: a shard drained before its start is never stopped.
    script = first_bash_block(example) + "read\n" + first_bash_block(drain)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    shell = await asyncio.create_subprocess_exec(
        *("/bin/bash", "-euc", f"trap 'kill $(jobs -p)' ERR\n{script}"),
        cwd=tmp_path,
        env=os.environ | {"PATH": path, "SHARDCTL_ENDPOINTS": cluster.urls[0]},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(90):
            # Wait until both executors run a shard. Then answer `read`, to start the drain.
            output = ""
            while "a starts acme" not in output or "b starts globex" not in output:
                line = await shell.stdout.readline()
                assert line, output
                output += line.decode()
            output += (await shell.communicate(b"\n"))[0].decode()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0, output
    # The example's executors are a and b, and its shards acme and globex. The drain moves acme.
    assert "acme runs on a at 127.0.0.1:9001" in output
    assert "globex runs on b at 127.0.0.1:9002" in output
    assert 0 <= output.find("a stops acme") < output.find("b starts acme"), output


class LogRow(NamedTuple):
    """A row that the example executor writes to its database for each start and stop."""

    shard: str
    event: str
    epoch: int


async def wait_for_log_rows(folder, count) -> list[LogRow]:
    def rows_if_complete():
        with contextlib.closing(sqlite3.connect(folder / "jobs.db")) as database:
            if ("log",) not in database.execute("SELECT name FROM sqlite_schema").fetchall():
                return None
            rows = [LogRow(*row) for row in database.execute("SELECT shard, what, epoch FROM log")]
        return rows if len(rows) == count else None

    return await until(rows_if_complete)


@pytest.mark.long
async def test_the_example_executor_regains_its_shards_after_a_crash_within_its_lease(
    cluster, tmp_path
):
    shard_count = 6
    text = QUICKSTART.split("<!-- executor:")[1]
    (program,) = re.findall(r"```python\n(.*?)```", text.split("## ")[0], re.DOTALL)
    # Point the program at the test's nodes and files.
    program = re.sub(r"NODES = .*", f"NODES = {cluster.urls!r}", program)
    for name in ("jobs.db", "locks"):
        program = program.replace(f'"{name}"', repr(str(tmp_path / name)))
    async with Operator(cluster.urls) as operator, Processes(tmp_path) as processes:
        # A new namespace assigns nothing for one lease, so start with a short one.
        policy = {"lease_ttl_s": 1.0, "heartbeat_interval_s": 0.5, "initial_hold_s": 0.0}
        await operator.create_namespace(
            "jobs", kind="fixed", shard_count=shard_count, policy=policy
        )
        await processes.start("a", (sys.executable, "-c", program, "a"))
        first_run = await wait_for_log_rows(tmp_path, count=shard_count)
        # This lease outlasts the wait below. The restarted executor gets its shards in time only
        # because its lock file proves that the previous process is dead.
        await operator.change_policy("jobs", {"lease_ttl_s": 30.0})
        await asyncio.sleep(1.0)  # let it renew with the long lease
        await processes.kill("a")
        await processes.start("a", (sys.executable, "-c", program, "a"))
        both_runs = await wait_for_log_rows(tmp_path, count=2 * shard_count)
        assert await processes.terminate("a") == 0
    first_epochs = {row.shard: row.epoch for row in first_run}
    assert len(first_epochs) == shard_count
    assert {row.event for row in both_runs} == {"started on a"}
    second_run = both_runs[shard_count:]
    assert all(row.epoch > first_epochs[row.shard] for row in second_run)
    all_rows = await wait_for_log_rows(tmp_path, count=3 * shard_count)
    assert {row.event for row in all_rows[2 * shard_count :]} == {"stopped on a"}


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
