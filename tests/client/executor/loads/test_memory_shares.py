"""The estimate of a shard's memory, and when it is reported. The ceiling is always 1,000."""

import pytest

from shard_coordinator.executor.loads.memory_shares import LOADING_S, MemoryShare, ReportedSizes


def share_after(*measurements):
    """Each measurement is the process's growth, and its number of shards."""
    share = MemoryShare(1000)
    for used, count in measurements:
        share.update(used, held=count, started=count)
    return share


@pytest.mark.parametrize(
    ("measurements", "size"),
    [
        pytest.param([(800, 8)], 100, id="equal shares"),
        pytest.param([(800, 8), (880, 8)], 110, id="growth"),
        pytest.param([(800, 8), (400, 8)], 50, id="memory is returned"),
        pytest.param([(800, 8), (800, 2)], 100, id="freed memory is kept"),
        pytest.param([(800, 8), (800, 0), (800, 2)], 100, id="emptied and filled again"),
        pytest.param([(800, 8), (800, 2), (820, 2)], 110, id="growth beyond freed memory"),
        pytest.param([(800, 8), *[(760, 2), (800, 2)] * 9], 100, id="requests' buffers"),
        pytest.param([(400, 0), (400, 4)], 100, id="growth before the first shard"),
    ],
)
def test_a_share_rises_only_by_growth(measurements, size):
    assert share_after(*measurements).bytes == size


def test_starts_that_fail_do_not_lower_the_share():
    share = share_after((800, 8))
    share.update(800, held=80, started=8)
    share.update(800, held=8, started=8)
    assert share.bytes == 100


@pytest.mark.parametrize(
    ("measurements", "kept"),
    [
        pytest.param([(750, 10)], 10, id="enough room"),
        pytest.param([(1000, 10)], 7, id="short"),
        pytest.param([(1000, 10), (1000, 7)], 7, id="freed memory is kept"),
        pytest.param([(2000, 1)], 1, id="one large shard"),
        pytest.param([(1000, 100), (1000, 10), (1010, 10)], 7, id="the large ones have stayed"),
    ],
)
def test_how_many_shards_have_room(measurements, kept):
    assert share_after(*measurements).shards_to_keep(measurements[-1][1]) == kept


def first_report(used_at, *, starts_until=0):
    """Return the second and size of the first report of a shard that arrives at 0."""
    sizes = ReportedSizes(1000)
    sizes.add("a", 0)
    for now in range(1, 100):
        if sizes.update(now, used_at(now), used_at(now), ["a"] if now < starts_until else []):
            return now, sizes.size
    return None


@pytest.mark.parametrize(
    ("used_at", "report"),
    [
        pytest.param(lambda _now: 0, (LOADING_S, 0), id="no state"),
        pytest.param(lambda _now: 800, (2, 800), id="loaded at once"),
        pytest.param(lambda now: 800 * (now >= 20), (21, 800), id="loaded late"),
        pytest.param(lambda now: 40 * min(now, 20), (21, 800), id="loaded slowly"),
        pytest.param(lambda now: 50 if now < 9 else 800, (10, 800), id="a pause after a little"),
        pytest.param(lambda now: 25 * now, (LOADING_S, 750), id="never ends"),
        pytest.param(lambda now: 400 * now, (3, 1200), id="above the ceiling"),
    ],
)
def test_a_new_shard_has_no_size_until_it_has_loaded(used_at, report):
    assert first_report(used_at) == report


def test_a_shard_has_no_size_during_its_start():
    assert first_report(lambda _now: 800, starts_until=50) == (50, 800)


def sized(*keys):
    sizes = ReportedSizes(1000)
    for key in keys:
        sizes.add(key, -LOADING_S)
    assert set(sizes.update(0, 100 * len(keys), 100, [])) == set(keys)
    return sizes


def test_only_a_change_beyond_noise_is_reported_and_not_for_shards_that_have_left():
    sizes = sized("a", "b", "c")
    sizes.remove("c")
    assert not sizes.update(1, 220, 110, [])
    assert (set(sizes.update(2, 222, 111, [])), sizes.size) == ({"a", "b"}, 111)


def test_a_size_falls_late():
    sizes = sized("a", "b")
    assert not sizes.update(LOADING_S, 100, 50, [])
    assert (set(sizes.update(LOADING_S + 1, 100, 50, [])), sizes.size) == ({"a", "b"}, 50)


def test_a_size_falls_at_once_when_new_shards_have_loaded():
    sizes = sized("a")
    sizes.add("b", 0)
    sizes.update(1, 100, 50, [])
    sizes.update(LOADING_S, 100, 50, [])
    assert sizes.size == 50
