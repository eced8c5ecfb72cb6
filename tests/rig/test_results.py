"""The percentiles and the JSON output with which benchmarks report their measurements."""

import json
import math

from tests.rig.results import Measurement, percentile, print_measurements


def test_a_percentile_is_one_of_the_values_and_never_interpolated():
    assert percentile([1.0, 2.0, 3.0, 4.0], fraction=0.5) == 3.0
    assert percentile([1.0], fraction=0.99) == 1.0
    assert math.isnan(percentile([], fraction=0.5))


def test_json_output_has_a_line_per_measurement_and_ends_with_the_summary(capsys):
    print_measurements([Measurement("one", 1.5, "ms")], summary={"ok": True}, as_json=True)
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert lines == [{"name": "one", "value": 1.5, "unit": "ms"}, {"ok": True}]
