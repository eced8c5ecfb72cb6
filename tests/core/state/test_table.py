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

names = st.text("abé0", max_size=3)
# Each change is a key and its new value, or None to delete the key.
changes = st.lists(st.tuples(names, st.integers(0, 3) | st.none()), max_size=60)


def table_after(changes):
    """Apply the changes to a table and to a plain dict, and return both."""
    table, plain = Table(), {}
    for name, record in changes:
        if record is not None:
            table[name] = plain[name] = record
        elif name in plain:
            del table[name]
            del plain[name]
        else:
            with pytest.raises(KeyError):
                del table[name]
    return table, plain


@given(changes, names)
def test_table_behaves_like_dict(changes, name):
    table, plain = table_after(changes)
    assert table == plain
    assert sorted(table) == sorted(plain)
    assert sorted(table.items()) == sorted(plain.items())
    assert [*table.values()] == [table[key] for key in table]
    assert (len(table), bool(table)) == (len(plain), bool(plain))
    assert (name in table, table.get(name), table.get(name, "no")) == (
        name in plain,
        plain.get(name),
        plain.get(name, "no"),
    )
    assert table.pop(name, None) == plain.pop(name, None)
    assert 0 not in table
    with pytest.raises(KeyError):
        table[name]


@given(changes)
def test_copy_preserves_order(changes):
    table, _ = table_after(changes)
    rebuilt = Table()
    for name, record in table.items():
        rebuilt[name] = record
    assert [*rebuilt.items()] == [*table.items()]


def test_the_order_is_the_same_in_every_process():
    script = "from coordinator.core.state.table import Table\nt = Table()\n"
    script += "for n in range(200): t[str(n)] = n\nprint(*t)"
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
    sizes, number = [*map(sys.getsizeof, table.parts)], 0
    while number < 60_000:
        for _ in range(max(1, number // 50)):
            table[f"tenant-{number:07}"] = None
            number += 1
        grown = [*map(sys.getsizeof, table.parts)]
        # Once the table is large, growing it by 2 % resizes at most a sixth of the partitions.
        assert number < 4_000 or sum(map(int.__ne__, sizes, grown)) <= PARTS // 6
        sizes = grown


def test_empty_partition_frees_memory():
    table: Table[None] = Table()
    keys_of_partition_0 = [name for name in map(str, range(20_000)) if part_of(name) == 0]
    assert keys_of_partition_0
    size = sys.getsizeof(table.parts[0])
    for name in keys_of_partition_0:
        table[name] = None
    assert sys.getsizeof(table.parts[0]) > size
    for name in keys_of_partition_0:
        del table[name]
    assert sys.getsizeof(table.parts[0]) <= size
