"""Runs the examples of the README and docs/quickstart.md against real nodes.

The code is extracted from the pages, by heading or by an HTML comment such as `<!-- tour:`. The
tour is the quickstart's walk through the HTTP API with curl: two executors join, a shard moves from
e1 to e2, and the host of e2 is drained.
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

import pytest

from shard_coordinator import Operator
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.wheel.readme import check_example

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text()
QUICKSTART = (ROOT / "docs/quickstart.md").read_text()


def tour() -> str:
    """The shell blocks between the tour's marks, as one script."""
    text = QUICKSTART.split("<!-- tour:")[1]
    return "\n".join(re.findall(r"```bash\n(.*?)```", text, re.DOTALL))


@pytest.fixture
async def cluster(tmp_path):
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes)
        await nodes.start_all()
        yield nodes
        await nodes.close_connections()


@pytest.mark.long
async def test_the_http_tour_moves_a_shard_and_drains_its_owner_through_any_node(cluster):
    for number, url in enumerate(cluster.urls):
        # Each node in turn serves the whole tour, leader or not.
        text = tour().replace("/namespaces/tour", f"/namespaces/tour-{number}")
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
        # The owner before and after the move.
        assert [reply["executor"] for reply in responses if "address" in reply] == ["e1", "e2"]
        # The routing table's update announces the move.
        (delta,) = [reply for reply in responses if reply.get("kind") == "delta"]
        # The tour's shard has the key "orders".
        assert delta["moving"] == {"orders": "e2"}
        # e1 is told to run the shard and then to release it. The drain tells e2 to release it.
        states = [
            reply["assignments"][0]["state"] for reply in responses if reply.get("assignments")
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
    for name, source in re.findall(r"as `(\w+\.py)`:\s+```python\n(.*?)```", example, re.DOTALL):
        (tmp_path / name).write_text(source)
    pages = (example, QUICKSTART.split("<!-- drain:")[1])
    # The shell waits between the sections: a shard drained before its start is never stopped.
    script = "read\n".join(re.search(r"```bash\n(.*?)```", page, re.DOTALL)[1] for page in pages)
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


async def wait_for_log_rows(folder, condition, within_s=20):
    """Return the (shard, event, epoch) rows that the example logs, once they meet the condition."""
    async with asyncio.timeout(within_s):
        while True:
            with contextlib.closing(sqlite3.connect(folder / "jobs.db")) as database:
                tables = database.execute("SELECT name FROM sqlite_schema").fetchall()
                if ("log",) in tables:
                    lines = database.execute("SELECT shard, what, epoch FROM log").fetchall()
                    if condition(lines):
                        return lines
            await asyncio.sleep(0.05)


@pytest.mark.long
async def test_the_example_executor_regains_its_shards_after_a_crash_within_its_lease(
    cluster, tmp_path
):
    text = QUICKSTART.split("<!-- executor:")[1]
    (program,) = re.findall(r"```python\n(.*?)```", text.split("## ")[0], re.DOTALL)
    program = re.sub(r"NODES = .*", f"NODES = {cluster.urls!r}", program)
    for name in ("jobs.db", "locks"):
        program = program.replace(f'"{name}"', repr(str(tmp_path / name)))
    async with Operator(cluster.urls) as operator, Processes(tmp_path) as processes:
        # A new namespace assigns nothing for one lease, so start with a short one. The 30 s lease
        # then outlasts the wait: the restart succeeds only through its lock file.
        policy = {"lease_ttl_s": 30.0, "heartbeat_interval_s": 0.5, "initial_hold_s": 0.0}
        short = policy | {"lease_ttl_s": 1.0}
        await operator.create_namespace("jobs", kind="fixed", shard_count=6, policy=short)
        await processes.start("a", (sys.executable, "-c", program, "a"))
        first_run = await wait_for_log_rows(tmp_path, lambda lines: len(lines) == 6)
        await operator.change_policy("jobs", policy)
        await asyncio.sleep(1.0)  # let it renew with the long lease
        await processes.kill("a")
        await processes.start("a", (sys.executable, "-c", program, "a"))
        both_runs = await wait_for_log_rows(tmp_path, lambda lines: len(lines) == 12)
        assert await processes.terminate("a") == 0
    # The log has six starts, six more at higher epochs after the crash, and then six stops.
    epochs = {shard: epoch for shard, _, epoch in first_run}
    assert len(epochs) == 6
    assert all(event == "started on a" for _, event, _ in both_runs)
    assert all(epoch > epochs[shard] for shard, _, epoch in both_runs[6:])
    all_rows = await wait_for_log_rows(tmp_path, lambda lines: len(lines) == 18)
    assert {event for _, event, _ in all_rows[12:]} == {"stopped on a"}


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
