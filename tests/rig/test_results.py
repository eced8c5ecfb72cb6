"""Ratios have the right direction, and JSON output ends with the summary."""

import json
import math

from tests.rig.results import (
    Row,
    higher_is_better,
    lower_is_better,
    percentile,
    publish,
    spread,
)


def test_a_ratio_above_one_means_better_for_rates_and_durations_alike():
    assert higher_is_better("rate", 30.0, "1/s", "peer", 10.0).ratio == 3.0
    assert lower_is_better("time", 10.0, "ms", "peer", 30.0).ratio == 3.0


def test_percentiles_are_values_that_occurred():
    assert percentile([1.0, 2.0, 3.0, 4.0], 0.5) == 3.0
    assert percentile([1.0], 0.99) == 1.0
    assert math.isnan(percentile([], 0.5))


def test_samples_precede_the_summary_and_appear_only_in_json(capsys):
    result = [spread("outage", "s", [0.3, 0.12345, 0.2])]
    publish([], {"ok": True}, as_json=True, spreads=result)
    samples, summary = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert samples == {"name": "outage", "unit": "s", "samples": [0.1235, 0.2, 0.3]}
    assert summary == {"ok": True}
    publish([], {"ok": True}, as_json=False, spreads=result)
    assert "outage" not in capsys.readouterr().out


def test_json_rows_have_the_promised_keys_and_the_summary_comes_last(capsys):
    publish([Row("one", 1.23456, "ms", "peer", 2.0, 3.0)], {"ok": True}, as_json=True)
    row, summary = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert row == {
        "name": "one",
        "value": 1.235,
        "unit": "ms",
        "peer": "peer",
        "peer_value": 2.0,
        "ratio": 3.0,
    }
    assert summary == {"ok": True}
