"""A release can continue a journal of the current code, which then accepts its changes."""

import subprocess
import sys

import pytest

from coordinator.consensus.storage.disk import Batch
from tests.consensus.storage.journals import journal_after_crash, make_entries, opened_journal
from tests.rig.releases import python_args_for_release

RELEASED_WRITER = """
import importlib.util, os, sys

is_flat = importlib.util.find_spec("coordinator.consensus.storage") is None  # as in 0.1.0
module = "coordinator.consensus." + ("journal_file" if is_flat else "storage.sqlite")
sqlite = importlib.import_module(module)
file = sqlite.open_journal(sys.argv[1], "n1")
assert len(file.load().entries) == 18
file.commit(sqlite.Batch(10, [], None, (7, None)))  # deletes entries from 10 on, and sets the term
if sys.argv[2] == "crashed":
    os._exit(0)
file.close()
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["stopped", "crashed"])
def test_a_journal_survives_a_downgrade_and_another_upgrade(tmp_path, release_dir, ending):
    folder = journal_after_crash(tmp_path / "journal")
    (release_dir / "writer.py").write_text(RELEASED_WRITER)
    program = python_args_for_release(release_dir, "writer")
    subprocess.run([sys.executable, *program, folder, ending], check=True, timeout=60)
    with opened_journal(folder) as (file, recovered):
        assert (recovered.term, list(recovered.entries)) == (7, make_entries(first=1, count=9))
        file.commit(Batch(entries=make_entries(first=10, count=1)))
    with opened_journal(folder) as (_, recovered):
        assert len(recovered.entries) == 10
