"""`Shard`, the handle that callbacks receive: when it may act, and how it measures load.

`HandleState` is the executor's mutable state behind a handle. `LoadMeter` takes counts (`add`) and
a gauge (`set`). Its `report(now, window_min_s)` returns the mean load per second since the last
acknowledged report, or None if that period is shorter than `window_min_s`. Time starts at 0.

`running_shard` returns the handle of shard "a" in the namespace "jobs", its `HandleState` and a
manual clock.
"""

import threading

import pytest

from shard_coordinator.errors import LeaseLost
from shard_coordinator.ownership.shard import LOAD_MAX, LoadMeter
from tests.client.handles import running_shard


def test_a_running_shard_may_be_acted_on_until_its_lease_ends():
    shard, _, clock = running_shard(lease_ttl_s=10.0)
    assert shard.may_act()
    shard.require_owned()
    clock.now = 9.9  # the lease ends 1 % early, to allow for clock error
    assert not shard.may_act()
    with pytest.raises(LeaseLost, match="jobs/a"):
        shard.require_owned()


def test_a_renewal_does_not_extend_a_shard_that_it_no_longer_covers():
    shard, state, clock = running_shard(lease_ttl_s=10.0)
    # Setting `ends_at` excludes the shard from renewals: it keeps the lease's present expiry.
    state.ends_at = state.lease.act_until
    state.lease.renew(sent_at=8.0, ttl_s=10.0, interval_s=2.0)
    assert shard.may_act()
    clock.now = state.ends_at
    assert state.lease.may_act(clock.now)
    assert not shard.may_act()


def test_a_stopping_shard_may_not_act_but_reports_its_remaining_lease():
    shard, state, clock = running_shard(lease_ttl_s=10.0)
    state.is_granted = False  # as when its stop begins
    clock.now = 4.9
    assert not shard.may_act()
    assert shard.lease_left_s == pytest.approx(5.0)  # until 9.9


def test_a_handle_shows_the_current_epoch():
    shard, state, _ = running_shard(epoch=5)
    assert (shard.namespace, shard.key, shard.epoch) == ("jobs", "a", 5)
    state.epoch = 9
    assert shard.epoch == 9
    assert repr(shard) == "<Shard jobs/a epoch=9>"


def test_counted_load_is_reported_as_its_mean_per_second():
    shard, state, _ = running_shard()
    shard.add_load(3.0)
    shard.add_load()  # adds 1, for a total of 4 in 2 s
    assert state.meter.report(now=2.0, window_min_s=1.0) == pytest.approx(2.0)


def test_a_gauge_is_time_weighted():
    shard, state, clock = running_shard()
    shard.set_load(1.0)
    clock.now = 3.0
    shard.set_load(0.0)
    # The gauge was 1.0 for 3 s out of 4.
    assert state.meter.report(now=4.0, window_min_s=1.0) == pytest.approx(0.75)


def test_a_gauge_counts_only_from_its_first_value():
    meter = LoadMeter(now=0.0)
    meter.set(0.5, now=10.0)
    assert meter.report(now=12.0, window_min_s=1.0) == pytest.approx(0.5)


def test_a_report_that_was_lost_is_covered_by_the_next():
    meter = LoadMeter(now=0.0)
    meter.add(4.0)
    assert meter.report(now=2.0, window_min_s=1.0) == pytest.approx(2.0)
    meter.add(8.0)
    # The first report was not acknowledged, so this one covers its period too.
    assert meter.report(now=4.0, window_min_s=1.0) == pytest.approx(3.0)  # 12 in 4 s
    meter.acknowledge()
    assert meter.report(now=6.0, window_min_s=1.0) == pytest.approx(0.0)


def test_load_counted_while_a_report_is_under_way_belongs_to_the_next():
    meter = LoadMeter(now=0.0)
    meter.add(2.0)
    meter.report(now=2.0, window_min_s=1.0)
    meter.add(6.0)
    meter.acknowledge()
    assert meter.report(now=4.0, window_min_s=1.0) == pytest.approx(3.0)  # 6 in 2 s


def test_a_short_window_is_deferred_to_the_next_report():
    meter = LoadMeter(now=0.0)
    meter.add(4.0)
    assert meter.report(now=0.5, window_min_s=1.0) is None
    meter.acknowledge()
    assert meter.report(now=2.0, window_min_s=1.0) == pytest.approx(2.0)


def test_no_load_is_reported_until_one_is_recorded():
    assert LoadMeter(now=0.0).report(now=5.0, window_min_s=1.0) is None


def test_no_load_is_lost_between_threads():
    meter = LoadMeter(now=0.0)

    def count():
        for _ in range(10_000):
            meter.add(1.0)

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert meter.report(now=1.0, window_min_s=0.5) == pytest.approx(40_000.0)


@pytest.mark.parametrize("load", [-0.1, float("nan"), float("inf"), 2 * LOAD_MAX])
def test_an_invalid_load_is_rejected_locally(load):
    shard = running_shard().shard
    with pytest.raises(ValueError, match="load"):
        shard.add_load(load)
    with pytest.raises(ValueError, match="load"):
        shard.set_load(load)


def test_the_mean_is_capped_at_the_api_limit():
    meter = LoadMeter(now=0.0)
    for _ in range(3):
        meter.add(LOAD_MAX)
    assert meter.report(now=1.0, window_min_s=0.5) == LOAD_MAX
