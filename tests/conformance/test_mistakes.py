"""Each scenario catches a mistake that is planted in `executor.mjs`."""

import asyncio
import re

import pytest

from coordinator.conformance.command import main
from coordinator.conformance.results import Outcome
from coordinator.conformance.scenario import NOT_COVERED
from coordinator.conformance.scenarios import SCENARIOS
from coordinator.conformance.suite import check
from tests.conformance.mistakes import AT_EVENTS, BLOCKED_BY_HEARTBEATS, MISTAKES
from tests.conformance.programs import needs_node, node_example
from tests.docs.pages import ROOT

AT_ONCE = 8
"""A scenario mostly waits, so several share a test."""
BY_NAME = {scenario.name: scenario for scenario in SCENARIOS}


def test_each_scenario_has_a_mistake():
    assert {name for name, *_ in MISTAKES} == BY_NAME.keys()


def test_each_rule_of_the_protocol_has_a_scenario_or_is_listed_as_not_covered():
    page = (ROOT / "docs/protocol.md").read_text()
    section = page.partition("## Rules that prevent two owners")[2].partition("\n#")[0]
    texts = [*(scenario.rule for scenario in SCENARIOS), *NOT_COVERED]
    named = {number for text in texts for number in re.findall(r"^Rule (\d+):", text)}
    assert named == set(re.findall(r"^(\d+)\. ", section, re.MULTILINE))


def test_each_event_in_the_help_has_a_mistake_for_each_of_its_scenarios(capsys):
    with pytest.raises(SystemExit):
        main(["--help"])
    events = capsys.readouterr().out.partition("do not gain time when:")[2]
    rows = re.findall(r"^  (.+) \(((?:\w+, )*\w+)\)$", events, re.MULTILINE)
    listed = {event: set(names.split(", ")) for event, names in rows}
    assert listed == {event: {name for name, *_ in rows} for event, rows in AT_EVENTS.items()}


@needs_node
@pytest.mark.long
async def test_a_check_that_waits_for_heartbeats_is_not_reported_under_rule_1(tmp_path):
    scenarios, results = [one for one in SCENARIOS if one.rule.startswith("Rule 1:")], []
    await check(node_example(tmp_path / "x", *BLOCKED_BY_HEARTBEATS), scenarios, results.append)
    assert {result.result for result in results} == {Outcome.PASSED}, results


@needs_node
@pytest.mark.long
@pytest.mark.parametrize("first", range(0, len(MISTAKES), AT_ONCE))
async def test_mistakes_are_caught(first, tmp_path):
    missed = {}

    async def plant(number, name, mistake, edits, words):
        results = []
        await check(node_example(tmp_path / str(number), *edits), [BY_NAME[name]], results.append)
        (result,) = results
        if result.result is not Outcome.FAILED or words not in result.executor:
            missed[f"{name}: {mistake}"] = result

    rows = MISTAKES[first : first + AT_ONCE]
    await asyncio.gather(*(plant(number, *row) for number, row in enumerate(rows)))
    assert missed == {}
