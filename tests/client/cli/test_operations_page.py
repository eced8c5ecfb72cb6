"""The transcripts in docs/operations.md and docs/draining.md show what `shardctl` really prints.

The test builds the fleet that the page describes, runs each command, and compares the output after
masking times and ids. `make rewrite` sets REWRITE, which replaces outdated output in the page.

`cluster` is a real node that the tests share, and `operator` is a client of it. A second test keeps
each task on the page to two commands.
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
from tests.docs.transcripts import ANY_LINES, parse_transcript
from tests.waiting import until

PAGES = [ROOT / "docs" / name for name in ("operations.md", "draining.md")]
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
_VOLATILE = (
    (r"\d{4}-\d\d-\d\dT[0-9:.]+Z", "TIME"),
    (r"d-[0-9a-f]{12}", "DRAIN"),
    (r"\bevent \d+", "event N"),
    (r"\b\d{12,16}\b", "EPOCH"),
    (r"\b\d+\.\d+s\b", "AGE"),
    # All executors have equal loads, so any of them may be named in these places.
    (r"\(matching-\d\)|matching-\d(?=:)|matching-\d(?= would)", "EXECUTOR"),
    (r"[ \t]+", " "),
)


def normalize(line: str) -> str:
    """Mask the values that differ between runs."""
    for pattern, replacement in _VOLATILE:
        line = re.sub(pattern, replacement, line)
    return line.strip()


def matches(printed: list[str], expected: list[str]) -> bool:
    """Whether actual output agrees with the output in a transcript."""
    pattern = ""
    for line in expected:
        pattern += "(?:.*\n)*?" if line == ANY_LINES else re.escape(normalize(line)) + "\n"
    text = "".join(f"{normalize(line)}\n" for line in printed)
    return re.fullmatch(pattern, text) is not None


def run_with_merged_output(line: str, *common: str) -> tuple[int, list[str]]:
    """Run a command and return its exit code and combined stdout and stderr."""
    program, *arguments = shlex.split(line)
    assert program == "shardctl"
    both = io.StringIO()
    with contextlib.redirect_stdout(both), contextlib.redirect_stderr(both):
        status = root.run([*common, *arguments])
    return status, both.getvalue().splitlines()


EXECUTORS = [f"matching-{number}" for number in range(1, HOSTS + 1)]
KEYS = [f"orders/{number}" for number in range(HOSTS * len(LOADS))]
# The shards are dealt out to the executors in turn, the heaviest first.
OWNER_BY_KEY = {key: EXECUTORS[index % HOSTS] for index, key in enumerate(KEYS)}
LOAD_BY_KEY = {key: LOADS[index // HOSTS] for index, key in enumerate(KEYS)}


@contextlib.asynccontextmanager
async def example_fleet(cluster, operator):
    """The namespace "orders" of the page, once the leader has measured every shard's load."""
    await operator.create_namespace("orders", policy=POLICY)
    await cluster.close_claim_window("orders")
    await operator.declare_shards("orders", KEYS)
    is_set_up = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        for number, name in enumerate(EXECUTORS, start=1):
            await stack.enter_async_context(example_executor(cluster, name, number, is_set_up))
        # One at a time: if a pause failed many requests at once, not all of them would be retried.
        for key, owner in OWNER_BY_KEY.items():
            await move_until_owned_by(operator, key, owner)
        is_set_up.set()
        await until(lambda: has_expected_loads(operator))
        yield
    await operator.delete_namespace("orders", force=True)


def example_executor(cluster, name, number, is_set_up):
    async def start(shard):
        # The first executor to join gets every shard until the setup moves them. It reports no
        # load for those of other executors, because that would remain in its smoothed load.
        if OWNER_BY_KEY[shard.key] == name or is_set_up.is_set():
            shard.set_load(LOAD_BY_KEY[shard.key])

    return CallbackLog().new_executor(
        cluster.endpoints,
        "orders",
        name,
        host=f"host-{number}",
        address=f"10.0.0.{number}:7933",
        on_start=start,
        leave_timeout_s=0.05,  # so that the test ends quickly
    )


async def move_until_owned_by(operator: Operator, key: str, owner: str) -> None:
    async def move_unless_there() -> bool:
        view = await operator.shard("orders", key)
        if view.state == "owned" and view.executor != owner:
            await operator.move_shard("orders", key, owner, reason="set up")
        return view.state == "owned" and view.executor == owner

    await until(move_unless_there)


async def has_expected_loads(operator: Operator) -> bool:
    balance = await operator.balance("orders")
    even = all(abs(executor.load - sum(LOADS)) < 1e-6 for executor in balance.executors)
    return not balance.unmeasured and even and len(balance.executors) == HOSTS


@pytest.mark.heavy
@pytest.mark.asyncio(loop_scope="session")
async def test_the_transcripts_are_what_the_commands_print(cluster, operator):
    (planning, *inspections), actions = (BLOCK.findall(page.read_text()) for page in PAGES)
    outdated: list[str] = []
    async with example_fleet(cluster, operator):
        for block in (planning, *actions, *inspections):
            transcript = ""
            for line, expected in parse_transcript(block):
                common = ("--endpoints", cluster.endpoints[0])
                status, printed = await asyncio.to_thread(run_with_merged_output, line, *common)
                assert status == 0, (line, printed)
                is_current = matches(printed, expected)
                example = "\n".join([f"$ {line}", *(expected if is_current else printed), ""])
                transcript += example
                if not is_current:
                    outdated.append(example)
            if os.environ.get("REWRITE"):
                for page in PAGES:
                    page.write_text(page.read_text().replace(block, transcript))
    assert os.environ.get("REWRITE") or not outdated, "\n".join(outdated)


def test_each_task_takes_two_commands_at_most():
    text = "".join(page.read_text() for page in PAGES)
    sections = re.split(r"^## ", text, flags=re.MULTILINE)[1:]
    command_counts = {}
    for section in sections:
        title = section.splitlines()[0]
        command_counts[title] = len(parse_transcript("".join(BLOCK.findall(section))))
    assert sum(count > 0 for count in command_counts.values()) >= 6  # the page was parsed
    assert [title for title, count in command_counts.items() if count > 2] == []
