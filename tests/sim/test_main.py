"""The command line of the simulator, `python -m tests.sim`.

It runs one script of faults per seed, prints a summary, and exits with status 1 if a seed fails. A
*scope* is the kind of simulation; the default, "consensus", runs Raft alone. `--without` disables
*patches*, which are our fixes to the Raft library.
"""

import io
import json
from dataclasses import replace

import pytest

from tests.sim import runner
from tests.sim.__main__ import main
from tests.sim.runner import ProgressBar
from tests.sim.scopes import CONSENSUS

pytestmark = pytest.mark.long

WITHOUT_THREE_PATCHES = ["--without", "prefix-match,reset-order", "--without", "snapshot-cap"]
BAD_SEED = 3
"""A seed that fails without those three patches."""


def test_summary_is_one_line_with_stable_keys(capsys):
    assert main(["--scope", "consensus", "--seeds", "0-1", "--json"]) == 0
    (line,) = capsys.readouterr().out.splitlines()
    summary = json.loads(line)
    assert list(summary)[:8] == [
        "scope",
        "seeds",
        "failed",
        "first_failure",
        "crashes",
        "partitions",
        "moves",
        "seconds",
    ]
    assert summary["seeds"] == 2
    assert summary["failed"] == 0
    assert summary["first_failure"] is None
    assert summary["operations"] > 100  # the requests of the simulated clients
    assert summary["cpu_s_per_seed"] > 0


def test_failing_seed_is_reported_minimized_with_a_reproduction_command(capsys):
    """`--shrink` minimizes the script for up to that many seconds. `--only` selects its lines."""
    arguments = ["--seeds", f"{BAD_SEED}-{BAD_SEED}", "--json"]
    assert main([*arguments, *WITHOUT_THREE_PATCHES, "--shrink", "4"]) == 1
    output = capsys.readouterr()
    summary = json.loads(output.out)
    assert summary["failed"] == 1
    assert summary["first_failure"]["seed"] == BAD_SEED
    assert summary["without"] == ["prefix-match", "reset-order", "snapshot-cap"]
    assert (
        f"repeat: python -m tests.sim --scope consensus --seeds {BAD_SEED}-{BAD_SEED} --without"
        in output.err
    )
    assert f"seed {BAD_SEED} shrunk from" in output.err
    # The minimized command fails too, and in the same way each time.
    _, _, only = summary["first_failure"]["repeat"].partition(" --only ")
    repeated = [*arguments, *WITHOUT_THREE_PATCHES, "--only", only, "--shrink", "0"]
    assert main(repeated) == 1
    rerun = json.loads(capsys.readouterr().out)["first_failure"]
    assert main(repeated) == 1
    assert json.loads(capsys.readouterr().out)["first_failure"] == rerun


def test_resume_skips_saved_outcomes(tmp_path, capsys):
    """A resume file has a header and one line per outcome, so a skipped seed adds no line."""
    resume_file = tmp_path / "outcomes.jsonl"

    def run_with_resume(*arguments):
        main([*arguments, "--json", "--resume", str(resume_file)])
        return json.loads(capsys.readouterr().out)

    def saved_line_count():
        _header, *lines = resume_file.read_text().splitlines()
        return len(lines)

    two_seeds = run_with_resume("--seeds", "0-1")
    assert saved_line_count() == 2

    with resume_file.open("a") as file:
        file.write('{"without": [], "cpu_s": 0.1, "se')  # killed in the middle of a line
    three_seeds = run_with_resume("--seeds", "0-2")
    assert three_seeds["seeds"] == 3
    assert three_seeds["committed"] > two_seeds["committed"]  # log entries, over all seeds
    assert run_with_resume("--seeds", "0-2")["committed"] == three_seeds["committed"]
    assert saved_line_count() == 4  # three seeds and the truncated line

    # Outcomes are saved per set of patches, so without the patch "once", seed 0 runs again.
    run_with_resume("--seeds", "0-0", "--without", "once")
    assert saved_line_count() == 5


def test_resume_file_of_another_source_is_rejected_with_advice(tmp_path, capsys):
    """The header has a hash of the source code, because other code gives other outcomes."""
    resume_file = tmp_path / "outcomes.jsonl"
    resume_file.write_text(json.dumps({"commit": "c0ffee", "source": "another"}) + "\n")
    assert main(["--seeds", "0-0", "--resume", str(resume_file)]) == 2
    output = capsys.readouterr().err
    assert "commit c0ffee" in output
    assert "begin another file" in output


def test_the_source_hash_is_stable_and_depends_on_the_files_that_it_covers():
    current = runner.identify_source(CONSENSUS)
    assert current == runner.identify_source(CONSENSUS)
    elsewhere = replace(CONSENSUS, sources=("tests/sim/world.py",))
    assert runner.identify_source(elsewhere)["source"] != current["source"]


def test_two_jobs_give_the_same_summary_as_one(capsys):
    main(["--seeds", "0-1", "--json"])
    one_job = json.loads(capsys.readouterr().out)
    main(["--seeds", "0-1", "--json", "--jobs", "2"])
    two_jobs = json.loads(capsys.readouterr().out)
    for summary in (one_job, two_jobs):
        del summary["seconds"], summary["cpu_s_per_seed"]
    assert one_job == two_jobs


def test_progress_bar_shows_count_and_time_left():
    bar = ProgressBar(total=100, done=40, out=io.StringIO())
    # 40 seeds were resumed. Another 30 took 30 s, so the remaining 30 will too.
    assert (
        bar.text(done=70, elapsed_s=30.0) == "[################        ] 70 of 100 seeds, 0:30 left"
    )
    assert bar.text(done=40, elapsed_s=0.0).endswith("40 of 100 seeds, 0:00 left")


@pytest.mark.parametrize(
    "arguments",
    [
        ["--scope", "nothing"],
        ["--scope", "system", "--without", "prefix-match"],  # a patch of another scope
        ["--without", "nothing"],
        ["--seeds", "5-1"],
        ["--seeds", "x"],
        ["--jobs", "0"],
        ["--only", "x"],
        ["--seeds", "0-1", "--only", "3"],  # --only needs a single seed
        ["--shrink", "-1"],
    ],
    ids=" ".join,
)
def test_invalid_arguments_exit_with_status_two(arguments):
    with pytest.raises(SystemExit) as raised:
        main(arguments)
    assert raised.value.code == 2
