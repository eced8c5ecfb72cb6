"""`Table`, which holds a namespace's shards, is a mapping with a deterministic order.

It is split into `PARTS` dictionaries by a checksum of the key, so that growing never rehashes all
keys at once. The partitions differ in size on purpose, so that they resize at different times.
"""

import os
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core.state.table import PARTS, Table, part_of

KEYS = st.text("abé0", max_size=3)
# Each change is a key and its new value, or None to delete the key.
CHANGES = st.lists(st.tuples(KEYS, st.integers(0, 3) | st.none()), max_size=60)


def table_and_dict_after(changes):
    """Apply the changes to a table and to a plain dict, and return both."""
    table, plain = Table(), {}
    for key, value in changes:
        if value is not None:
            table[key] = plain[key] = value
        elif key in plain:
            del table[key]
            del plain[key]
        else:
            with pytest.raises(KeyError):
                del table[key]
    return table, plain


@pytest.mark.heavy
@given(CHANGES, KEYS)
def test_table_behaves_like_dict(changes, key):
    table, plain = table_and_dict_after(changes)
    assert table == plain
    assert sorted(table) == sorted(plain)
    assert sorted(table.items()) == sorted(plain.items())
    assert [*table.values()] == [table[stored_key] for stored_key in table]
    assert (len(table), bool(table)) == (len(plain), bool(plain))
    assert (key in table) == (key in plain)
    assert table.get(key) == plain.get(key)
    assert table.get(key, "no") == plain.get(key, "no")
    assert table.pop(key, None) == plain.pop(key, None)
    assert 0 not in table  # a key of another type does not raise
    with pytest.raises(KeyError):
        table[key]


@given(CHANGES)
def test_copy_preserves_order(changes):
    table, _ = table_and_dict_after(changes)
    rebuilt = Table()
    for key, value in table.items():
        rebuilt[key] = value
    assert [*rebuilt.items()] == [*table.items()]


def test_the_order_is_the_same_in_every_process():
    script = """
from coordinator.core.state.table import Table
table = Table()
for number in range(200):
    table[str(number)] = number
print(*table)
"""
    orders = {
        subprocess.run(
            [sys.executable, "-c", script],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(orders) == 1
    # The order comes from the partitions, not from insertion.
    assert orders.pop().split() != [str(n) for n in range(200)]


@pytest.mark.parametrize("pattern", ["{}", "tenant-{}", "{}:production", "{:032x}"])
def test_keys_spread_over_partitions(pattern):
    table: Table[None] = Table()
    for number in range(PARTS * 100):
        table[pattern.format(number)] = None
    # By design, partitions get about 67 to 133 keys here. The limits allow for chance.
    assert max(map(len, table.parts)) < 190
    assert min(map(len, table.parts)) > 35


def test_partitions_do_not_resize_together():
    """Resizing all partitions together takes 0.1 s with a million keys."""
    table: Table[None] = Table()

    def grow_to(key_count):
        for number in range(len(table), key_count):
            table[f"tenant-{number:07}"] = None

    grow_to(4_000)
    while len(table) < 60_000:
        old_sizes = [sys.getsizeof(part) for part in table.parts]
        grow_to(round(len(table) * 1.02))
        new_sizes = [sys.getsizeof(part) for part in table.parts]
        resized_count = sum(old != new for old, new in zip(old_sizes, new_sizes, strict=True))
        assert resized_count <= PARTS // 6


def test_empty_partition_frees_memory():
    table: Table[None] = Table()
    keys_of_partition_0 = [key for key in map(str, range(20_000)) if part_of(key) == 0]
    assert keys_of_partition_0
    size = sys.getsizeof(table.parts[0])
    for key in keys_of_partition_0:
        table[key] = None
    assert sys.getsizeof(table.parts[0]) > size
    for key in keys_of_partition_0:
        del table[key]
    assert sys.getsizeof(table.parts[0]) <= size
