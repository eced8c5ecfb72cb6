"""The comparisons that the compatibility tests rely on accept additions and report breaks.

`lost_or_changed_values` compares stored data, and `breaking_changes` compares signatures and
schemas. Both take the old and the new version, and return a list of incompatible differences.
"""

import pytest

from tests.compat.compare import breaking_changes, lost_or_changed_values
from tests.compat.describe import python_interface


@pytest.mark.parametrize(
    ("new", "is_compatible"),
    [
        ([{"a": 1, "b": 2}], True),
        ([{"b": 1}], False),
        ([{"a": 0}], False),
        ([], False),
        ([{"a": 1}, {"a": 1}], False),
    ],
)
def test_stored_data_may_only_gain_keys(new, is_compatible):
    assert (lost_or_changed_values([{"a": 1}], new) == []) is is_compatible


@pytest.mark.parametrize(
    ("new", "is_compatible"),
    [
        # The old signature is (_a, _b=1, *, _c=1).
        pytest.param(lambda _a, _b=1, _new=1, *, _c=1: None, True, id="added"),
        pytest.param(lambda _a=1, _b=1, _c=1: None, True, id="relaxed"),
        pytest.param(lambda _a, _b=1, *, _renamed=1: None, False, id="renamed"),
        pytest.param(lambda _a, _b=1, *, _c=1, _new: None, False, id="new required"),
        pytest.param(lambda _a, _new=1, _b=1, *, _c=1: None, False, id="shifted"),
        pytest.param(lambda _a, _b, *, _c=1: None, False, id="now required"),
        pytest.param(lambda _a, *, _b=1, _c=1: None, False, id="keyword only"),
        pytest.param(lambda _a, /, _b=1, *, _c=1: None, False, id="positional only"),
    ],
)
def test_a_signature_is_compatible_if_every_old_call_still_works(new, is_compatible):
    old = python_interface(lambda _a, _b=1, *, _c=1: None)
    assert (breaking_changes(old, python_interface(new)) == []) is is_compatible


@pytest.mark.parametrize(
    ("narrow", "wide"),
    [
        ({"enum": ["b"]}, {"enum": ["a", "b"]}),
        ({"maximum": 1}, {"maximum": 2}),
        ({"minimum": 2}, {"minimum": 1}),
        ({"type": "number"}, {"anyOf": [{"type": "null"}, {"type": "number"}]}),
    ],
)
def test_schemas_may_widen_but_not_narrow(narrow, wide):
    assert not breaking_changes(narrow, wide)
    assert breaking_changes(wide, narrow)
