"""Reading a container's memory from the files of its cgroup. `tests/installed` has a real one."""

import pytest

from shard_coordinator.executor.loads.memory_group import MemoryUse, find_memory_group, read_memory

V2 = {
    "memory.max": "1000\n",
    "memory.current": "990\n",
    "memory.stat": "anon 400\nshmem 100\nactive_file 90\ninactive_file 380\nslab_reclaimable 20\n",
}
UNLIMITED = V2 | {"memory.max": "max\n"}
USE = MemoryUse(used=500, limit=1000)


def v1(limit=1000):
    own = "active_anon 1\ninactive_anon 1\ntotal_active_file 90\ntotal_inactive_file 400\n"
    total = "total_active_anon 100\ntotal_inactive_anon 350\ntotal_unevictable 50\n"
    return {"memory.stat": f"{own}hierarchical_memory_limit {limit}\n{total}"}


@pytest.mark.parametrize(
    ("lines", "groups", "expected"),
    [
        ("0::/", {"": V2}, USE),
        ("0::/path/on/the/host", {"": V2}, USE),
        ("0::/slice/unit", {"slice": V2, "slice/unit": UNLIMITED}, USE),
        ("0::/slice/unit", {"slice": V2 | {"memory.max": "9000\n"}, "slice/unit": V2}, USE),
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
def test_the_lowest_limit_is_read_without_the_page_cache(tmp_path, lines, groups, expected):
    files = {tmp_path / "proc/self/cgroup": lines}
    for group, texts in groups.items():
        files |= {tmp_path / "sys/fs/cgroup" / group / name: text for name, text in texts.items()}
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    found = find_memory_group(tmp_path)
    assert (found and read_memory(found)) == expected


def test_a_system_without_cgroups_has_no_limit(tmp_path):
    assert find_memory_group(tmp_path) is None
