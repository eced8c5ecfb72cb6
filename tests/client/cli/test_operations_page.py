"""The `console` transcripts in docs/operations.md show what `shardctl` really prints.

The test builds the fleet that the page describes, runs each command, and compares the output after
masking times and ids. `make rewrite` sets REWRITE, which replaces outdated output in the page.
"""

import asyncio
import contextlib
import io
import os
import re
import shlex

import pytest

from shard_coordinator import Operator
from shard_coordinator.cli.commands import root
from tests.client.callback_log import CallbackLog
from tests.docs.pages import ROOT
from tests.waiting import until

PAGE = ROOT / "docs" / "operations.md"
BLOCK = re.compile(r"```console\n(.*?)```", re.DOTALL)
HOSTS = 8
LOADS = (0.3, 0.25, 0.1)
"""Loads of the three shards of each executor."""
POLICY = {
    "lease_ttl_s": 30.0,
    "heartbeat_interval_s": 0.2,
    "initial_hold_s": 0.0,
    "balancer": {"mode": "off", "high_mark": 0.85, "smoothing_horizon_s": 0.1},
}
ANY = "…"
"""Matches any number of lines."""
_VOLATILE = (
    (r"\d{4}-\d\d-\d\dT[0-9:.]+Z", "TIME"),
    (r"d-[0-9a-f]{12}", "DRAIN"),
    (r"\bevent \d+", "event N"),
    (r"\b\d{12,16}\b", "EPOCH"),
    (r"\b\d+\.\d+s\b", "AGE"),
    (r"\(matching-\d\)|matching-\d(?=:)|matching-\d(?= would)", "WHICH"),  # ties between executors
    (r"[ \t]+", " "),
)


def normalize(line: str) -> str:
    """Mask the values that differ between runs."""
    for pattern, replacement in _VOLATILE:
        line = re.sub(pattern, replacement, line)
    return line.strip()


def matches(printed: list[str], expected: list[str]) -> bool:
    """Compare actual output with an example."""
    pattern = "".join(
        "(?:.*\n)*?" if line == ANY else re.escape(normalize(line)) + "\n" for line in expected
    )
    return re.fullmatch(pattern, "".join(f"{normalize(line)}\n" for line in printed)) is not None


def parse_transcript(block: str) -> list[tuple[str, list[str]]]:
    """Split a transcript into commands and their expected output."""
    parsed: list[tuple[str, list[str]]] = []
    for line in block.splitlines():
        if line.startswith("$ "):
            parsed.append((line[2:], []))
        else:
            parsed[-1][1].append(line)
    return parsed


def run_shardctl(line: str, *common: str) -> tuple[int, list[str]]:
    """Run a command and return its exit code and combined stdout and stderr."""
    program, *arguments = shlex.split(line)
    assert program == "shardctl"
    both = io.StringIO()
    with contextlib.redirect_stdout(both), contextlib.redirect_stderr(both):
        status = root.run([*common, *arguments])
    return status, both.getvalue().splitlines()


@contextlib.asynccontextmanager
async def example_fleet(cluster, operator, callback_log):
    """Eight hosts with an executor and three shards each, all of them measured."""
    await operator.create_namespace("orders", policy=POLICY)
    await cluster.close_claim_window("orders")
    keys = [f"orders/{number}" for number in range(HOSTS * len(LOADS))]
    await operator.declare_shards("orders", keys)
    placed = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        first, *_ = [
            await stack.enter_async_context(example_executor(cluster, callback_log, number, placed))
            for number in range(1, HOSTS + 1)
        ]
        await until(lambda: first.lease_state.name == "CONNECTED")
        homes = (f"matching-{number % HOSTS + 1}" for number in range(len(keys)))
        await asyncio.gather(*(move_to(operator, *pair) for pair in zip(keys, homes, strict=True)))
        placed.set()
        await until(lambda: all_measured(operator))
        yield
    await operator.delete_namespace("orders", force=True)


def example_executor(cluster, callback_log, number, placed):
    """Executor `number`. Until `placed` is set, it reports load only for its intended shards."""
    name = f"matching-{number}"

    async def start(shard):
        callback_log.record(name, "start", shard)
        # Shard N belongs on executor N % HOSTS + 1, and has the load LOADS[N // HOSTS].
        rank, home = divmod(int(shard.key.split("/")[1]), HOSTS)
        # The first executor starts with every shard, and must not look saturated afterwards.
        if placed.is_set() or home + 1 == number:
            shard.set_load(LOADS[rank])

    return callback_log.new_executor(
        cluster.endpoints,
        "orders",
        name,
        host=f"host-{number}",
        address=f"10.0.0.{number}:7933",
        on_start=start,
        leave_timeout_s=0.05,
    )


async def move_to(operator: Operator, key: str, home: str) -> None:
    """Move a shard to the executor that the examples expect."""

    async def is_there() -> bool:
        view = await operator.shard("orders", key)
        if view.state == "owned" and view.executor != home:
            await operator.move_shard("orders", key, home, reason="set up")
        return view.state == "owned" and view.executor == home

    await until(is_there)


async def all_measured(operator: Operator) -> bool:
    balance = await operator.balance("orders")
    even = all(abs(executor.load - sum(LOADS)) < 1e-6 for executor in balance.executors)
    return not balance.unmeasured and even and len(balance.executors) == HOSTS


@pytest.mark.asyncio(loop_scope="session")
async def test_the_transcripts_are_what_the_commands_print(cluster, operator):
    text = PAGE.read_text()
    updated_page = text
    outdated: list[str] = []
    callback_log = CallbackLog()
    async with example_fleet(cluster, operator, callback_log):
        for block in BLOCK.findall(text):
            transcript = ""
            for line, expected in parse_transcript(block):
                common = ("--endpoints", cluster.endpoints[0])
                status, printed = await asyncio.to_thread(run_shardctl, line, *common)
                assert status == 0, (line, printed)
                is_current = matches(printed, expected)
                example = "\n".join([f"$ {line}", *(expected if is_current else printed), ""])
                transcript += example
                if not is_current:
                    outdated.append(example)
            updated_page = updated_page.replace(block, transcript)
    if os.environ.get("REWRITE"):
        PAGE.write_text(updated_page)
        return
    assert not outdated, "\n".join(outdated)


def test_each_task_takes_two_commands_at_most():
    tasks = re.split(r"^## ", PAGE.read_text(), flags=re.MULTILINE)[1:]
    transcripts = {task.splitlines()[0]: BLOCK.findall(task) for task in tasks}
    examples = {title: blocks for title, blocks in transcripts.items() if blocks}
    assert len(examples) >= 6  # the page was parsed
    assert [
        title
        for title, blocks in examples.items()
        if sum(len(parse_transcript(b)) for b in blocks) > 2
    ] == []
