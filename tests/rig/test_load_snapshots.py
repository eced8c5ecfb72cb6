"""Reading load snapshots, which are CSV files that give each shard one load.

The balance benchmark spreads each snapshot's shards over two different numbers of executors.
"""

import gzip
from pathlib import Path

import pytest

from tests.rig.load_snapshots import (
    Snapshot,
    choose_executor_counts,
    read_snapshot,
    read_snapshots_in,
)


def test_only_csv_files_with_key_and_load_columns_are_read_gzipped_or_not(tmp_path: Path) -> None:
    (tmp_path / "b.csv").write_text("key,load\nx,1\ny,2.5\n")
    with gzip.open(tmp_path / "a.csv.gz", "wt") as out:
        out.write("key,load\nz,0\n")
    (tmp_path / "c.csv").write_text("key,cells\nz,0\n")
    (tmp_path / "README.md").write_text("key,load\n")
    assert [(snapshot.name, snapshot.loads) for snapshot in read_snapshots_in(tmp_path)] == [
        ("a", {"z": 0.0}),
        ("b", {"x": 1.0, "y": 2.5}),
    ]


@pytest.mark.parametrize(
    "text",
    ["Key,Load\nx,1.5", "key, load\nx, 1.5", "load;key\n1,5;x", "key,load\nx,1.5\nTotal,1.5"],
    ids=["capitals", "spaces", "semicolons and a decimal comma", "a row with the total"],
)
def test_snapshots_may_come_from_a_spreadsheet(tmp_path: Path, text: str) -> None:
    (tmp_path / "a.csv").write_text(text)
    assert [snapshot.loads for snapshot in read_snapshots_in(tmp_path)] == [{"x": 1.5}]


@pytest.mark.parametrize("load", ["-1", "nan", "inf"])
def test_an_invalid_load_is_an_error_that_names_the_key(tmp_path: Path, load: str) -> None:
    path = tmp_path / "a.csv"
    path.write_text(f"key,load\nx,{load}\n")
    with pytest.raises(ValueError, match="'x'"):
        read_snapshot(path)


USUAL_COUNT = 6
"""The usual number of executors for fewer than 100 shards."""
EQUAL_LOADS = {f"s{number}": 1.0 for number in range(53)}


@pytest.mark.parametrize("loads", [EQUAL_LOADS, {"x": 0.0}], ids=["equal loads", "no load"])
def test_without_a_heavy_shard_the_second_executor_count_is_half_of_the_first(loads) -> None:
    assert choose_executor_counts(Snapshot("a", loads)) == (USUAL_COUNT, USUAL_COUNT // 2)


def test_the_second_executor_count_keeps_a_heavy_shard_within_the_mean_executor_load() -> None:
    # The total is 66, so the mean is 13.2 on five executors and 11 on six.
    snapshot = Snapshot("a", {**EQUAL_LOADS, "heavy": 13.0})
    assert choose_executor_counts(snapshot) == (USUAL_COUNT, 5)


def test_the_second_executor_count_is_at_least_two() -> None:
    snapshot = Snapshot("a", {"has all the load": 1.0, "idle": 0.0})
    assert choose_executor_counts(snapshot) == (USUAL_COUNT, 2)
