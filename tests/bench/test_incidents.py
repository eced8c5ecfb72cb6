"""The benchmark of working time lost in incidents."""

from dataclasses import replace

import msgspec
import pytest

from bench import incidents
from bench.cli import Result
from bench.page import PAGE_PATH


def test_a_selected_scene_gets_a_row_even_if_it_is_a_tie(capsys):
    assert incidents.main(["hang", "--quick", "--minutes=1", "--json"]) == 0
    result = msgspec.json.decode(capsys.readouterr().out, type=Result)
    row = [incidents.SCENES["hang"].label, "25 %", "25 %", "0 %", "0"]
    assert result.tables["incidents"].lines == [row]


def test_a_double_owner_fails_the_run(monkeypatch):
    def play_with_a_double_owner(incident, setup, trace):
        outcome = real_play(incident, replace(setup, duration_s=1), trace=trace)
        return replace(outcome, double_owner_count=1)

    real_play = incidents.play
    monkeypatch.setattr(incidents, "play", play_with_a_double_owner)
    result = incidents.measure(["hang"], seeds=[4], minutes=1)
    assert result.failures == ["hang, seed 4: 1 double owners"]


def test_the_page_has_a_row_for_every_scene():
    page = PAGE_PATH.read_text()
    assert [name for name, one in incidents.SCENES.items() if f"| {one.label} |" not in page] == []


@pytest.mark.long
@pytest.mark.parametrize("name", incidents.SCENES)
def test_every_scene_costs_us_working_time_and_has_one_owner_per_tenant(name):
    result = incidents.measure([name], seeds=[0], minutes=incidents.QUICK_MINUTES)
    [[_, ours, *_]] = result.tables["incidents"].lines
    assert ours != "0 %"
    assert result.failures == []
