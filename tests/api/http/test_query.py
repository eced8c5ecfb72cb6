"""Parsing and validation of URL parts: durations, names, shard keys, flags and times.

Each parser raises `ApiError` for invalid text. Some also take the name of the parameter, such as
"wait", for the error.
"""

from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.api.http import query
from coordinator.api.http.problems import ApiError

KEY_SEGMENT = 4
"""The position of the key in `/v1/namespaces/{namespace}/shards/{key}`, counted from 0."""


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        *[("0", 0.0), ("30", 30.0), ("30s", 30.0), ("500ms", 0.5), ("5m", 300.0), ("1.5s", 1.5)],
        *[("1m30s", 90.0), ("2 Minutes", 120.0), (" 1 s", 1.0), ("300000ms", 300.0)],
    ],
)
def test_durations_are_seconds_unless_they_have_a_unit(text: str, seconds: float):
    assert query.duration_s(text, "wait", upper_s=300.0) == seconds


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("0s", 0.0),
        ("999ns", 0.000_000_999),
        ("1.5\N{MICRO SIGN}s", 0.000_001_5),
        ("1.5\N{GREEK SMALL LETTER MU}s", 0.000_001_5),
        ("1.5us", 0.000_001_5),
        ("1.000001ms", 0.001_000_001),
        ("1m0s", 60.0),
        ("2m3.456789123s", 123.456_789_123),
        ("1h0m0s", 3600.0),
        ("2562047h47m16.854775807s", (2**63 - 1) / 1e9),
    ],
)
def test_durations_may_be_spelled_as_in_go(text: str, seconds: float):
    assert query.parse_seconds(text) == pytest.approx(seconds, rel=1e-12, abs=0)


@pytest.mark.heavy
@given(st.from_regex(r"[0-9]{1,9}(\.[0-9]{1,9})?", fullmatch=True))
def test_the_durations_of_earlier_releases_keep_their_values(number: str):
    for unit, unit_s in {"": 1.0, "ms": 0.001, "s": 1.0, "m": 60.0}.items():
        assert query.parse_seconds(number + unit) == float(number) * unit_s


@pytest.mark.parametrize("text", ["", "s", "-1", "-1s", "nan", "inf", "1m30", "1x", "0" * 65])
def test_invalid_durations_are_rejected(text: str):
    with pytest.raises(ApiError, match="is not a duration, such as") as caught:
        query.duration_s(text, "wait", upper_s=300.0)
    assert caught.value.errors[0].path == "wait"


@pytest.mark.parametrize("text", ["301", "6m", "1e3", "1h0m0s", "5m0.000000001s"])
def test_the_limit_applies_to_every_spelling(text: str):
    with pytest.raises(ApiError, match="must be at most 300 s"):
        query.duration_s(text, "wait", upper_s=300.0)


@pytest.mark.parametrize("name", ["a", "0", "a.b-c_d", "a" * 63])
def test_valid_namespace_names_are_accepted(name: str):
    assert query.namespace_name(name) == name


@pytest.mark.parametrize("name", ["", "A", ".a", "-a", "a" * 64, "a/b", "a\n", "ä"])
def test_invalid_namespace_names_are_rejected(name: str):
    with pytest.raises(ApiError):
        query.namespace_name(name)


@pytest.mark.parametrize("name", ["a", "A1._:@-", "a" * 128])
def test_valid_executor_names_are_accepted(name: str):
    assert query.executor_id(name) == name


@pytest.mark.parametrize("name", ["", "-a", "a" * 129, "a b", "a\n", "../x", "a\r\nX: y"])
def test_invalid_executor_names_are_rejected(name: str):
    with pytest.raises(ApiError):
        query.executor_id(name)


@pytest.mark.parametrize("key", ["a", " ", "a/b", "ä" * 128, "a" * 256, "../..", "{}"])
def test_shard_keys_are_any_printable_text_of_up_to_256_bytes(key: str):
    assert query.shard_key(key) == key


@pytest.mark.parametrize("key", ["", "a" * 257, "ä" * 129, "a\n", "\x00", "\x7f", "\x85", "\ud800"])
def test_invalid_shard_keys_are_rejected(key: str):
    with pytest.raises(ApiError):
        query.shard_key(key)


@given(st.text(st.characters(exclude_categories=("Cs",)), min_size=1, max_size=40))
def test_path_key_is_percent_decoded(key: str):
    path = f"/v1/namespaces/n/shards/{quote(key, safe='')}/owner"
    assert query.raw_segment(path, KEY_SEGMENT) == key


@pytest.mark.parametrize("segment", ["%ff", "%zz", "%", "%4"])
def test_malformed_percent_encoding_is_rejected(segment: str):
    with pytest.raises(ApiError):
        query.raw_segment(f"/v1/namespaces/n/shards/{segment}", KEY_SEGMENT)


def test_flags_are_true_or_false():
    assert query.boolean({"x": "true"}, "x")
    assert not query.boolean({"x": "false"}, "x", default=True)
    assert query.boolean({}, "x", default=True)
    for text in ("1", "yes", "TRUE", ""):
        with pytest.raises(ApiError):
            query.boolean({"x": text}, "x")


def test_a_choice_must_be_one_of_the_listed_values():
    assert query.choice({"s": "a"}, "s", ("a", "b")) == "a"
    assert query.choice({}, "s", ("a", "b")) is None
    with pytest.raises(ApiError):
        query.choice({"s": "c"}, "s", ("a", "b"))


@pytest.mark.parametrize(
    ("text", "at_ms"),
    [
        ("1970-01-01T00:00:01Z", 1_000),
        ("1970-01-01T00:00:00.25Z", 250),
        ("2026-11-30T12:00:00.999999999Z", 1_796_040_000_999),
        ("2026-02-30T00:00:00Z", 1_772_409_600_000),  # February 30 rolls over to March 2
        ("9999-12-31T23:59:59Z", 253_402_300_799_000),
    ],
)
def test_times_are_milliseconds(text: str, at_ms: int):
    assert query.instant_ms(text, "since") == at_ms


@given(st.from_regex(query.INSTANT_PATTERN, fullmatch=True, alphabet=st.characters(codec="ascii")))
def test_every_time_matching_the_pattern_is_accepted(text: str):
    assert isinstance(query.instant_ms(text, "since"), int)


@pytest.mark.parametrize("text", ["", "now", "2026-11-30", "2026-13-01T00:00:00Z", "1", "\u0661"])
def test_invalid_times_are_rejected(text: str):
    with pytest.raises(ApiError):
        query.instant_ms(text, "since")
