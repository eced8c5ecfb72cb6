"""Executors of different releases prove each other's crashes with the lock files of tasks."""

import contextlib

import pytest

from shard_coordinator.executor.crashes.task_lock import take_task_lock
from tests.compat.release import read_fixture_of_each_release
from tests.compat.task_lock_script import ENDPOINTS, fixed_machine, task_lock_files

FILES = read_fixture_of_each_release("task_lock.json")


@pytest.mark.parametrize("version", FILES)
def test_an_executor_writes_the_released_files(version):
    assert task_lock_files() == FILES[version]


@pytest.mark.parametrize("version", FILES)
def test_a_released_file_proves_a_crash_to_a_sibling_and_a_successor(version):
    with (
        fixed_machine() as folder,
        contextlib.closing(take_task_lock(ENDPOINTS, "jobs", "other")) as sibling,
    ):
        for name, file in FILES[version].items():
            if file["text"]:
                (folder / name).write_text(file["text"])
        assert sibling.exited_siblings() == {"worker-1": "incarnation-1"}
        with contextlib.closing(take_task_lock(ENDPOINTS, "jobs", "worker-1")) as successor:
            assert successor.predecessor == "incarnation-1"
