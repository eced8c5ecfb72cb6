"""Figures of a run become a table and a picture, and nothing of the text around them is lost."""

import json
import re

import pytest

from bench import report
from bench.__main__ import BENCHES, QUICK
from bench.chart import LogAxis, bars, shares
from bench.report import BEGIN, END, read, table, write

ROWS = [
    {"name": "beats", "value": 4572.4, "unit": "1/s", "peer": "bare", "peer_value": 9663.0,
     "ratio": 0.473},
    {"name": "alone", "value": 1.0, "unit": "s", "peer": None, "peer_value": None, "ratio": None},
]  # fmt: skip
SUMMARY = {"ok": False, "missed": ["beats: 0.473 where 0.6 is to be reached"],
           "load_average": 1.5, "skipped": {"etcd": "etcd is not installed"}}  # fmt: skip


@pytest.fixture
def results(tmp_path, monkeypatch):
    folder = tmp_path / "results"
    folder.mkdir()
    lines = [json.dumps(one) for one in (*ROWS, SUMMARY)]
    (folder / "api.jsonl").write_text("\n".join(lines) + "\n")
    monkeypatch.setattr(report, "RESULTS", folder)
    return folder


def test_only_benches_that_ran_are_told_of(results):
    ended = read(results, ("consensus", "api"))
    assert [one.name for one in ended] == ["api"]
    assert [row.name for row in ended[0].rows] == ["beats", "alone"]


def test_the_table_has_rows_with_a_peer_what_was_missed_and_what_was_skipped(results):
    told = table(read(results, ("api",)))
    assert "| `api` | beats | 4,572 1/s | bare | 9,663 1/s | 0.473 |" in told
    assert told.index("<details>") < told.index("| `api` | alone | 1 s |")
    assert "missed beats: 0.473 where 0.6 is to be reached; skipped: etcd is not installed" in told
    assert "load average 1.5" in told


@pytest.mark.usefixtures("results")
def test_it_is_put_between_its_marks_again_and_again(tmp_path):
    page = tmp_path / "README.md"
    page.write_text(f"before\n{BEGIN}\nold\n{END}\nafter\n")
    for _ in range(2):
        assert write(tmp_path, ("api",)) == page
        told = page.read_text()
        assert told.startswith(f"before\n{BEGIN}\n")
        assert told.endswith(f"{END}\nafter\n")
        assert told.count("| `api` | beats") == 1
        assert "old" not in told
    assert (tmp_path / "figures.svg").read_text().endswith("</svg>\n")


@pytest.mark.usefixtures("results")
def test_a_page_without_marks_is_left_alone(tmp_path):
    page = tmp_path / "README.md"
    page.write_text("nothing here\n")
    with pytest.raises(ValueError, match="no place for figures"):
        write(tmp_path, ("api",))
    assert page.read_text() == "nothing here\n"


def test_better_and_worse_lie_on_two_sides_of_one():
    drawn = bars("t", [("better", 10.0), ("even", 1.0), ("worse", 0.1)])
    found = re.findall(r'<rect x="([0-9.]+)" y="[0-9.]+" width="([0-9.]+)"', drawn)
    better, even, worse = [(float(x), float(width)) for x, width in found]
    assert better[0] == even[0] > worse[0]
    assert better[1] == worse[1] > even[1] == 0.0


def test_what_was_measured_again_and_again_is_drawn_and_no_row(results, tmp_path):
    outages = {"name": "leader killed: no writes", "unit": "s", "samples": [0.1, 0.2, 1.0]}
    lines = [json.dumps(one) for one in (ROWS[0], outages, {**SUMMARY, "arguments": "--silent"})]
    (results / "failover-silent.jsonl").write_text("\n".join(lines) + "\n")
    (tmp_path / "README.md").write_text(f"{BEGIN}{END}")
    write(tmp_path, ("failover-silent",))
    told = (tmp_path / "README.md").read_text()
    assert "(spreads.svg)" in told
    assert "`bench.failover --silent`" in told
    assert "leader killed" not in told
    assert "leader killed: no writes" in (tmp_path / "spreads.svg").read_text()


def test_where_nothing_came_to_its_end_there_is_no_picture_and_a_table_all_the_same(
    results, tmp_path
):
    nothing = {"name": "move: order to answer", "unit": "s", "samples": []}
    (results / "moves.jsonl").write_text(f"{json.dumps(nothing)}\n{json.dumps(SUMMARY)}\n")
    (tmp_path / "README.md").write_text(f"{BEGIN}{END}")
    write(tmp_path, ("moves",))
    assert "spreads.svg" not in (tmp_path / "README.md").read_text()
    assert not (tmp_path / "spreads.svg").exists()


def test_a_distribution_rises_by_one_step_for_each_value_and_tenfolds_are_equally_wide():
    axis = LogAxis("s", 0.01, 10.0)
    assert [round(axis.share(one), 3) for one in (0.001, 0.01, 0.1, 1.0, 10.0)] == [
        0.0, 0.0, 0.333, 0.667, 1.0,
    ]  # fmt: skip
    assert axis.ticks() == pytest.approx([0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10])
    drawn = shares("t", axis, {"one": [0.1, 1.0]})
    corners = re.search(r'<polyline[^>]*points="([^"]+)"', drawn)[1].split()
    across, up = zip(*[map(float, one.split(",")) for one in corners], strict=True)
    assert across[0] == across[1] < across[2] == across[3]
    assert up[0] > up[1] == up[2] > up[3]


def test_what_is_run_quickly_is_run_at_all():
    assert QUICK.keys() <= BENCHES.keys()


def test_a_bench_that_lays_its_rows_out_gets_no_line_for_each(results):
    own = {**SUMMARY, "tables": [{"head": ["phase", "took"], "lines": [["plan", "2 s"]]}]}
    (results / "scale.jsonl").write_text(f"{json.dumps(ROWS[0])}\n{json.dumps(own)}\n")
    told = table(read(results, ("scale",)))
    assert "\n\n| phase | took |\n| --- | --- |\n| plan | 2 s |\n" in told
    assert "| beats |" not in told


@pytest.mark.usefixtures("results")
def test_the_first_page_has_the_main_figures_in_words(tmp_path, monkeypatch):
    monkeypatch.setattr(report, "MAIN", {("api", "beats"): "in words", ("idle", "x"): "not run"})
    page = tmp_path / "README.md"
    page.write_text(f"{BEGIN}{END}")
    told = report.write_main(page, ("api", "idle")).read_text()
    assert "| in words | 4,572 1/s | bare | 9,663 1/s | 0.473 |" in told
    assert "not run" not in told
