"""The benchmark of stored values measures values of the stated size, which really change."""

import json

import pytest

from bench.values import LIBRARIES, Key


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_value_has_its_size_and_a_read_that_hides_a_change_fails(library):
    key = Key(LIBRARIES[library], "Integer keys", 50)
    text = LIBRARIES[library].serialise(key.value)
    assert len(text) == pytest.approx(50_000, rel=0.05)
    key.change()
    key.read()
    assert json.loads(LIBRARIES[library].serialise(key.value))["rows"][-1]["quantity"] == 1000
    (key.value["rows"] if library == "Plain" else key.value.rows).pop()
    with pytest.raises(RuntimeError, match="would be written"):
        key.read()
