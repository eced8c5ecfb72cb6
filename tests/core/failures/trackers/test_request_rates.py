"""A worker's rates are the differences between the totals in its reports."""

from coordinator.core.failures.trackers.request_rates import Rates, RateWindow, Sample
from coordinator.core.model.reports import TrafficReport


def test_a_worker_has_rates_from_its_second_report_on():
    first = Sample(100.0, TrafficReport(local=50, forwarded=10))
    window = RateWindow(first)
    assert window.rates(first) is None
    second = Sample(102.0, TrafficReport(local=70, forwarded=14, errors={"store": 1}))
    assert window.rates(second) == Rates(local=10, forwarded=2, errors=0.5)
