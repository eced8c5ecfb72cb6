"""The comparisons that the compatibility tests rely on accept additions and report breaks.

`data_changes` compares stored data, and `interface_breaks` compares signatures and schemas. Both
take the old and the new version, and return a list of incompatible differences.
"""

import pytest

from tests.compat.compare import data_changes, interface_breaks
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
    assert (data_changes([{"a": 1}], new) == []) is is_compatible


@pytest.mark.parametrize(
    ("new", "is_compatible"),
    [
        (lambda _a, _b=1, _new=1, *, _c=1: None, True),
        (lambda _a=1, _b=1, _c=1: None, True),
        (lambda _a, _b=1, *, _renamed=1: None, False),
        (lambda _a, _b=1, *, _c=1, _new: None, False),
        (lambda _a, _new=1, _b=1, *, _c=1: None, False),
        (lambda _a, _b, *, _c=1: None, False),
        (lambda _a, *, _b=1, _c=1: None, False),
        (lambda _a, /, _b=1, *, _c=1: None, False),
    ],
    ids=[
        "added",
        "relaxed",
        "renamed",
        "new required",
        "shifted",
        "now required",
        "keyword only",
        "positional only",
    ],
)
def test_a_signature_is_compatible_if_every_old_call_still_works(new, is_compatible):
    old = python_interface(lambda _a, _b=1, *, _c=1: None)
    assert (interface_breaks(old, python_interface(new)) == []) is is_compatible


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
    assert not interface_breaks(narrow, wide)
    assert interface_breaks(wide, narrow)
