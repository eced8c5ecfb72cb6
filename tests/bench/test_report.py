"""Stored benchmark results update their own sections of the page and nothing else."""

import json
import re
from dataclasses import asdict

import pytest

from bench.__main__ import COMMANDS, main
from bench.chart import LogAxis, shares
from bench.report import BEGIN, CHART, END, PAGE, read_runs, store_run, update_page
from bench.report_tables import TABLES
from bench.suite import QUICK, RUNS
from coordinator import __version__
from tests.rig.results import Row, Spread


@pytest.fixture
def page(tmp_path):
    path = tmp_path / PAGE.name
    path.write_text(PAGE.read_text())
    return path


def publish(page, name, *records, **summary):
    output = "\n".join(map(json.dumps, [*map(asdict, records), {"ok": True, **summary}]))
    store_run(page.parent, name, [name.partition("-")[0], *RUNS[name]], output)
    return update_page(page, read_runs(page.parent))


def section(page, name):
    return page.read_text().partition(BEGIN.format(name))[2].partition(END)[0]


def test_run_replaces_only_its_own_section(page):
    row = Row("move_etcd_http", 0.004, "s", "etcd", 1.5, 375)
    for _ in range(2):
        assert publish(page, "peers", row) == ["peers"]
        text = section(page, "peers")
        assert text.count("| Time to move a shard, vs etcd | 4 ms | 1.5 s |") == 1
        assert "vs Redis | not measured | not measured |" in text
        assert f"Version {__version__} on" in text
        assert page.read_text().replace(text, section(PAGE, "peers")) == PAGE.read_text()


def test_caption_has_the_command_and_notes_a_failed_check(page):
    publish(page, "idle", Row("leader", 2e-6, "s"), ok=False)
    assert "| Leader | 2 µs |\n" in section(page, "idle")
    assert "`python -m bench idle` (failed a check)" in section(page, "idle").replace("\n", " ")


def test_full_run_updates_every_marked_section(page):
    for name in RUNS:
        updated = publish(page, name, tables=[{"head": ["scenario"], "lines": [["deploy"]]}])
    marked = re.findall(BEGIN.format(r"(\w+)"), PAGE.read_text())
    assert sorted(updated) == sorted(marked) == sorted([*TABLES, "fleet"])
    assert "| scenario |\n| --- |\n| deploy |" in section(page, "fleet")


def test_page_without_markers_is_unchanged(page):
    page.write_text("text\n")
    with pytest.raises(ValueError, match="lacks the markers"):
        publish(page, "idle")
    assert page.read_text() == "text\n"


def test_results_of_an_unknown_environment_are_ignored(tmp_path):
    (tmp_path / "idle.jsonl").write_text('{"ok": true}\n')
    assert read_runs(tmp_path) == {}


def test_section_needs_all_its_runs_and_the_chart_needs_samples(page):
    assert publish(page, "failover") == publish(page, "failover-silent") == []
    assert publish(page, "moves", Spread("pause", "s", ())) == ["failover"]
    assert not page.with_name(CHART).exists()
    publish(page, "moves", Spread("pause", "s", (0.1, 0.2)))
    assert "pause" in page.with_name(CHART).read_text()


def test_distribution_has_one_step_per_value_on_a_log_axis():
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


def test_every_run_names_a_benchmark_that_has_quick_arguments():
    assert {name.partition("-")[0] for name in RUNS} == QUICK.keys() <= COMMANDS.keys()


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_help(name, capsys):
    with pytest.raises(SystemExit, match=r"^0$"):
        main([name, "--help"])
    assert f"usage: python -m bench {name} " in capsys.readouterr().out


def test_manual_quotes_only_existing_commands():
    text = "\n".join(path.read_text() for path in PAGE.parent.rglob("*.md"))
    quoted = set(re.findall(r"python\s-m\sbench\s?(\.?[a-z]+)", text))
    assert quoted == COMMANDS.keys()
