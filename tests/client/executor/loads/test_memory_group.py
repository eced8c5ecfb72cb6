"""Reading a container's memory from the files of its cgroup. `tests/installed` has a real one."""

import pytest

from shard_coordinator.executor.loads.container_memory import SETTLING_S, ContainerMemory
from shard_coordinator.executor.loads.memory_group import MemoryUse, find_memory_group, read_memory

V2 = {
    "memory.max": "1000\n",
    "memory.current": "990\n",
    "memory.stat": "anon 400\nshmem 100\nactive_file 90\ninactive_file 380\nslab_reclaimable 20\n",
}
UNLIMITED = V2 | {"memory.max": "max\n"}
USE = MemoryUse(used=500, limit=1000)


def v1(limit=1000, active=100):
    own = "active_anon 1\ninactive_anon 1\ntotal_active_file 90\ntotal_inactive_file 400\n"
    total = f"total_active_anon {active}\ntotal_inactive_anon 350\ntotal_unevictable 50\n"
    return {"memory.stat": f"{own}hierarchical_memory_limit {limit}\n{total}"}


def v2(limit, used):
    return {"memory.max": f"{limit}\n", "memory.current": f"{used}\n", "memory.stat": ""}


def write_groups(root, lines, groups):
    files = {root / "proc/self/cgroup": lines}
    for group, texts in groups.items():
        files |= {root / "sys/fs/cgroup" / group / name: text for name, text in texts.items()}
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


@pytest.mark.parametrize(
    ("lines", "groups", "expected"),
    [
        ("0::/", {"": V2}, USE),
        ("0::/path/on/the/host", {"": V2}, USE),
        ("0::/slice/unit", {"slice": V2, "slice/unit": UNLIMITED}, USE),
        ("0::/slice/unit", {"slice": V2 | {"memory.max": "9000\n"}, "slice/unit": V2}, USE),
        ("0::/a/b", {"a": v2(2000, 1900), "a/b": V2}, MemoryUse(1900, 2000, 1400)),
        ("0::/a/b", {"": v2(3000, 2990), "a": UNLIMITED, "a/b": V2}, MemoryUse(2990, 3000, 2490)),
        ("0::/a/b", {"": v2(3000, 2000), "a": v2(2000, 1900), "a/b": V2}, (1900, 2000, 1400)),
        ("4:memory:/a/b", {"memory/a": v1(2000, 1400), "memory/a/b": v1()}, (1800, 2000, 1300)),
        ("0::/pod/app", {"pod": V2, "pod/app": V2 | {"memory.current": "600\n"}}, USE),
        ("0::/", {"": V2 | {"memory.current": "100\n"}}, MemoryUse(0, 1000)),
        ("0::/", {"": V2 | {"memory.current": "9000\n"}}, MemoryUse(1000, 1000)),
        ("4:memory:/docker/abc\n1:cpu:/\n0::/", {"memory": v1()}, USE),
        ("4:cpu,memory:/a:b", {"memory/a:b": v1()}, USE),
        ("4:memory:/", {"memory": v1(9223372036854771712)}, None),
        ("4:memory:/", {"memory": {"memory.stat": "rss 5\n"}}, None),
        ("0::/", {"": UNLIMITED}, None),
        ("0::/", {"": V2 | {"memory.stat": "not a pair\n"}}, None),
        ("0::/", {"": {"memory.max": "1000\n"}}, None),
        ("nonsense", {"": V2}, None),
    ],
)
def test_the_fullest_level_is_read_without_the_page_cache(tmp_path, lines, groups, expected):
    write_groups(tmp_path, lines, groups)
    found = find_memory_group(tmp_path)
    assert (found and read_memory(found)) == expected


def test_neighbours_that_fill_the_slice_later_take_room_but_are_no_shards(tmp_path):
    def report(now, held, *, unit, neighbours):
        write_groups(tmp_path, "0::/a/b", {"a": v2(2000, unit + neighbours), "a/b": v2(1000, unit)})
        memory.report(now, held)
        signals = memory.report(now + SETTLING_S, held)
        return signals.limit - signals.used, signals.of_shards, signals.of_arrivals

    write_groups(tmp_path, "0::/a/b", {"a": v2(2000, 100), "a/b": v2(1000, 100)})
    group = find_memory_group(tmp_path)
    memory = ContainerMemory(lambda: read_memory(group))
    assert report(0, 0, unit=100, neighbours=1800) == (100, 0, 0)
    assert report(100, 2, unit=300, neighbours=0) == (700, 200, 0)
    assert report(200, 3, unit=400, neighbours=1550) == (50, 300, 100)
    assert report(300, 3, unit=400, neighbours=0) == (600, 300, 100)


def test_a_system_without_cgroups_has_no_limit(tmp_path):
    assert find_memory_group(tmp_path) is None
