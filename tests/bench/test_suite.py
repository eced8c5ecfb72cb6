"""The `python -m bench` command line, and how it reports results.

A benchmark runs several rounds. Its table shows their median and range, and replaces the text
between that benchmark's markers in bench/README.md.
"""

import re
from types import SimpleNamespace

import msgspec
import pytest

from bench import suite
from bench.__main__ import COMMANDS, main
from bench.cli import Result
from bench.page import BEGIN_MARKER, END_MARKER, PAGE_PATH, insert_tables
from bench.samples import Samples
from bench.suite import ARGUMENTS_BY_BENCHMARK, select_runs
from coordinator import __version__
from tests.docs.pages import PAGES
from tests.rig.results import Table


def test_a_cell_is_the_median_and_range_of_its_rounds():
    samples = Samples()
    for seconds in (0.5, 0.02, 0.03):
        samples.add(row="outage", column="ours", value=seconds, unit="s")
        samples.add(row="elections", column="theirs", value=0)
    assert samples.to_table(heading="Failover") == Table(
        head=["Failover", "ours", "theirs"],
        lines=[["outage", "30 ms (20 to 500)", ""], ["elections", "", "0"]],
    )


def test_a_result_replaces_only_its_own_section():
    other_section = f"{BEGIN_MARKER.format('other')}\nkept\n{END_MARKER}\n"
    page = f"{other_section}{BEGIN_MARKER.format('writes')}\nstale\n{END_MARKER}\n{other_section}"
    result = Result(
        {"writes": Table(head=["p99"], lines=[["4 ms"]])}, notes=["Compared with etcd."]
    )
    updated = insert_tables(page, result, command="the command")
    assert updated.startswith(other_section)
    assert updated.endswith(other_section)
    assert "stale" not in updated
    assert f"| 4 ms |\n\nVersion {__version__} on" in updated
    assert "`the command`. Compared with etcd." in updated.replace("\n", " ")
    assert insert_tables(updated, result, command="the command") == updated


def test_a_table_without_markers_is_an_error():
    with pytest.raises(ValueError, match="lacks the markers"):
        insert_tables("text\n", Result({"writes": Table(head=[], lines=[])}), command="the command")


def test_the_suite_runs_every_benchmark():
    assert select_runs(list(COMMANDS)) == list(ARGUMENTS_BY_BENCHMARK)
    assert [name for name in COMMANDS if not select_runs([name])] == ["all"]


def test_each_web_table_has_its_own_run_and_section():
    runs = select_runs(["web"])
    assert select_runs(["web-rooms"]) == ["web-rooms"]
    assert "web-rooms" in runs
    missing = {run for run in runs if BEGIN_MARKER.format(run) not in PAGE_PATH.read_text()}
    assert missing == suite.PRINTED_ONLY.intersection(runs)


def test_the_page_names_exactly_the_runs_that_have_no_table_on_it():
    listed = re.search(r"have none on this page:(.*?)\n\n", PAGE_PATH.read_text(), re.DOTALL)[1]
    assert set(re.findall(r"`(.+?)`", listed)) == suite.PRINTED_ONLY


@pytest.mark.parametrize("status", [0, 1])
def test_a_run_without_a_section_prints_its_table(monkeypatch, capsys, status):
    result = Result({"fanout": Table(head=["Routers"], lines=[])})
    process = SimpleNamespace(returncode=status, stdout=msgspec.json.encode(result))
    monkeypatch.setattr(suite.subprocess, "run", lambda *_, **__: process)
    assert main(["all", "fanout"]) == status
    assert "| Routers |" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("tables", "row"),
    [
        (["compare"], "| a | new |"),
        (["errors", "errors-others"], "| a | new | other |"),
        (["skew", "skew-latency"], "| a | new | other |"),
    ],
)
def test_a_run_prints_more_than_the_page_shows(tmp_path, monkeypatch, capsys, tables, row):
    result = Result(dict.fromkeys(tables, Table(["", "1", "2"], [["a", "new", "other"]])))
    process = SimpleNamespace(returncode=0, stdout=msgspec.json.encode(result))
    page = PAGE_PATH.copy_into(tmp_path)
    monkeypatch.setattr(suite, "PAGE_PATH", page)
    monkeypatch.setattr(suite, "subprocess", SimpleNamespace(run=lambda *_, **__: process, PIPE=0))
    assert main(["all", tables[0]]) == 0
    assert page.read_text().splitlines().count(row) == 1
    assert capsys.readouterr().out.count("| a | new | other |") == len(tables)


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_help(name, capsys):
    with pytest.raises(SystemExit, match=r"^0$"):
        main([name, "--help"])
    assert f"usage: python -m bench {name} " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("fleet nothing", "unknown scenario"),
        ("fleet --seeds=5-2", "such as 0-9"),
        ("fleet --size=1", "at least 3"),
        ("incidents nothing", "unknown scene"),
        ("errors nothing", "unknown scene"),
        ("skew nothing", "unknown scene"),
        ("memory nothing", "unknown scene"),
        ("incidents --minutes=0", "above 0"),
        ("writes --rounds=0", "above 0"),
        ("scale --shards=5", "at most --shards"),
        ("web nothing", "unknown part"),
        ("tenants nothing", "unknown part"),
        ("all nothing", "unknown benchmark"),
    ],
)
def test_bad_arguments_are_explained(command, message, capsys):
    with pytest.raises(SystemExit, match=r"^2$"):
        main(command.split())
    assert message in capsys.readouterr().err


def test_the_manual_quotes_only_existing_commands():
    text = "\n".join(path.read_text() for path in PAGES)
    # The pattern also captures a form such as `python -m bench.web`, which is not a command.
    quoted = set(re.findall(r"python\s-m\sbench\s?(\.?[a-z]+)", text))
    assert "all" in quoted
    assert quoted <= COMMANDS.keys()


@pytest.mark.parametrize(
    ("name", "option"),
    [("balance", "--data"), ("day-rules", "--days")],
)
def test_a_table_may_need_data_whose_path_stays_off_the_page(tmp_path, monkeypatch, name, option):
    commands, page = [], tmp_path / "page.md"

    def run(argv, **_):
        commands.append(argv)
        result = Result({"spread": Table(head=["spread"], lines=[])})
        return SimpleNamespace(returncode=0, stdout=msgspec.json.encode(result))

    page.write_text(f"{BEGIN_MARKER.format('spread')}\n{END_MARKER}\n")
    monkeypatch.setattr(suite, "PAGE_PATH", page)
    monkeypatch.setattr(suite, "subprocess", SimpleNamespace(run=run, PIPE=None))
    monkeypatch.setattr(suite, "select_runs", list)
    monkeypatch.setattr(suite, "PRINTED_ONLY", set())
    assert main(["all", name]) == 0
    assert commands == []
    assert main(["all", name, option, "/private/loads"]) == 0
    assert "/private/loads" in commands[0]
    assert re.search(rf"{option}\s(DIR|FILE)", page.read_text())
