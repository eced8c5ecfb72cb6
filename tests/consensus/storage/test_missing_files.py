"""A journal that is deleted while in use is written again. One that is moved is only reported."""

import shutil

import pytest

from coordinator.consensus.storage import disk_thread
from coordinator.consensus.storage.disk import Batch, JournalRefused
from coordinator.consensus.storage.sqlite import FILE_NAME
from tests.consensus.cluster import running_cluster
from tests.consensus.storage.journals import (
    copy_as_if_killed,
    make_entries,
    open_and_load,
    opened_journal,
)
from tests.waiting import until


@pytest.fixture
def folder(ram_dir):
    return ram_dir / "journal"


@pytest.fixture
def file(folder):
    with opened_journal(folder) as (file, _):
        file.commit(Batch(entries=make_entries(first=1, count=3), term_and_vote=(1, "n2")))
        yield file


def state_after_a_kill(folder):
    with opened_journal(copy_as_if_killed(folder, folder.with_name("killed"))) as (_, recovered):
        return recovered.vote, len(recovered.entries)


@pytest.mark.parametrize("pattern", ["the folder", "*", FILE_NAME, "*-wal"])
def test_a_deleted_journal_is_reported_and_then_written_again(folder, file, pattern):
    if pattern == "the folder":
        shutil.rmtree(folder)
    for path in folder.glob(pattern):
        path.unlink()
    file.check_files()
    assert "was deleted" in file.file_fault
    file.commit(Batch(entries=make_entries(first=4, count=1)))
    file.check_files()
    assert file.file_fault is None
    file.commit(Batch(entries=make_entries(first=5, count=1)))
    assert state_after_a_kill(folder) == ("n2", 5)
    with pytest.raises(JournalRefused, match="in use"):
        open_and_load(folder)


def test_the_fault_lasts_until_the_folder_can_be_created(folder, file):
    shutil.rmtree(folder)
    folder.touch()
    for _ in range(3):
        file.check_files()
        assert file.file_fault is not None
    folder.unlink()
    file.check_files()
    assert state_after_a_kill(folder) == ("n2", 3)


def test_a_moved_journal_is_not_copied_and_can_be_moved_back(folder, file):
    moved = folder.rename(folder.with_name("moved"))
    for _ in range(3):
        file.check_files()
        assert "moved" in file.file_fault
    file.commit(Batch(entries=make_entries(first=4, count=1)))
    moved.rename(folder)
    file.check_files()
    assert file.file_fault is None
    assert state_after_a_kill(folder) == ("n2", 4)


def test_another_journal_at_its_path_is_left_alone(folder, file):
    shutil.rmtree(folder)
    with opened_journal(folder) as (other, _):
        other.commit(Batch(term_and_vote=(1, "n3")))
    for _ in range(3):
        file.check_files()
    file.close()
    assert state_after_a_kill(folder) == ("n3", 0)


async def test_an_idle_node_writes_its_journal_again(folder, monkeypatch, caplog):
    monkeypatch.setattr(disk_thread, "CHECK_INTERVAL_S", 0.01)
    async with running_cluster(size=1, storage_dir=str(folder)) as cluster:
        await (await cluster.wait_for_leader()).propose(b"kept")
        (folder / FILE_NAME).unlink()
        await until(lambda: "journal_rewritten" in caplog.text)
        await cluster.stop_node("n1")
        await cluster.start_node("n1")
        await cluster.wait_for_leader()
        assert cluster.machines["n1"].values == ["kept"]
