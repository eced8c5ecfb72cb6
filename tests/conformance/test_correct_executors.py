"""The shipped executors pass every scenario, and so do correct ones that resemble a mistake."""

import asyncio
import shutil

import pytest

from coordinator.conformance.results import Outcome
from coordinator.conformance.scenarios import SCENARIOS
from coordinator.conformance.suite import check
from tests.conformance import programs
from tests.conformance.lookalikes import LOOKALIKES
from tests.conformance.programs import at_first, needs_node, node_example

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


AT_ONCE = 8


async def assert_passes(command, only=None):
    results, scenarios = [], [one for one in SCENARIOS if only is None or one.name in only]
    await check(command, scenarios, results.append)
    assert [result for result in results if result.result is not Outcome.PASSED] == []
    assert len(results) == len(only or SCENARIOS)


async def test_the_kit():
    await assert_passes(programs.KIT)


async def test_shardctl_run():
    await assert_passes(programs.shardctl_run(stop_s=0.5))


async def test_a_command_that_is_killed_at_the_deadline_needs_no_stop_line():
    await assert_passes(programs.shardctl_run(stop_s=2), only={"silent_nodes", "pause"})


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
async def test_the_shell_example(tmp_path):
    await assert_passes(programs.shell_example(tmp_path))


@needs_node
async def test_the_node_example(tmp_path):
    await assert_passes(node_example(tmp_path / "example"))


@needs_node
async def test_one_that_starts_in_20_seconds_and_exits_at_a_lost_lease(tmp_path):
    edits = at_first("await sleep(20_000);"), ('log("lease_lost");', "process.exit(1);")
    await assert_passes(node_example(tmp_path / "example", *edits))


@needs_node
async def test_one_with_short_timeouts_under_a_shell_that_passes_on_no_signal(tmp_path):
    command = node_example(tmp_path / "example", ("Math.min(2500, 250", "Math.min(1000, 250"))
    only = {"slow_renewal", "late_first_lease", "renewal_after_pause", "leave"}
    await assert_passes(["sh", "-c", '"$@"; echo ended', "sh", *command], only)


@needs_node
@pytest.mark.parametrize("first", range(0, len(LOOKALIKES), AT_ONCE))
async def test_those_that_resemble_a_mistake(first, tmp_path):
    blamed = {}

    async def run(number, name, habit, edits):
        results, scenarios = [], [one for one in SCENARIOS if one.name == name]
        await check(node_example(tmp_path / str(number), *edits), scenarios, results.append)
        (result,) = results
        if result.result is not Outcome.PASSED:
            blamed[f"{name}: {habit}"] = result

    rows = LOOKALIKES[first : first + AT_ONCE]
    await asyncio.gather(*(run(number, *row) for number, row in enumerate(rows)))
    assert blamed == {}
