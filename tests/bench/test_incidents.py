"""The benchmark of working time lost in incidents."""

from dataclasses import replace

import msgspec
import pytest

from bench import incidents
from bench.cli import Result
from bench.page import PAGE_PATH
from tests.fleet.incidents.draws import Draw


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


def test_the_draws_are_counted_and_the_worst_is_named(monkeypatch, capsys):
    hang = incidents.SCENES["hang"]
    outcome = incidents.play(hang.incident, replace(hang.setup, duration_s=1))
    shares = [(0.01, 0.2), (0.104, 0.1), (0.5, 0.45), (0.04, 0.01)]

    def play_the_shares(draw):
        ours, hashing = (replace(outcome.ours, lost=lost) for lost in shares[draw.setup.seed])
        return replace(outcome, ours=ours, hashing=hashing, double_owner_count=draw.setup.seed // 3)

    monkeypatch.setattr(Draw, "play", play_the_shares)
    assert incidents.main(["--draws=0-3", "--json"]) == 1
    result = msgspec.json.decode(capsys.readouterr().out, type=Result)
    worst = f"50.00 % lost, and 45.00 % with hashing: {incidents.draw(2)}"
    assert {name: table.lines for name, table in result.tables.items()} == {
        "incidents-drawn": [["4", "1", "1", "2", "1", "0", worst]]
    }
    assert result.failures == ["draw 3: 1 double owners"]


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
