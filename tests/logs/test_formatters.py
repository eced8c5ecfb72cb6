"""Log lines are structured, bounded and free of secrets.

The coordinator logs *events* with templates such as "leader_elected node=%s". The formatters take
the event name and the fields from the template, and write them as text or JSON. Messages of other
forms, or from libraries, stay plain text. `as_text` leaves out a line's time, level and logger.
"""

import json
import logging

import pytest

from coordinator.logs.fields import VALUE_CHARACTERS_MAX, clean
from coordinator.logs.formatters import TRACEBACK_CHARACTERS_MAX, JsonFormatter, TextFormatter
from tests.logs.records import COORDINATOR_LOGGER, LIBRARY_LOGGER, as_json, as_text, make_record

# Events.


def test_arguments_become_fields_despite_spaces_and_symbols() -> None:
    record = make_record(
        "shard_parked key=%s why=%r count=%d gap_s=%.2f", 'a b="c"', "it's \n off", 3, 0.125
    )
    fields = as_json(record)
    assert fields["event"] == "shard_parked"
    assert fields["key"] == 'a b="c"'
    assert fields["why"] == "it's \\x0a off"
    assert (fields["count"], fields["gap_s"]) == (3, 0.12)
    assert as_text(record) == (
        'shard_parked key="a b=\\"c\\"" why="it\'s \\\\x0a off" count=3 gap_s=0.12'
    )


def test_plain_values_stay_plain_in_text() -> None:
    record = make_record("leader_elected node=%s term=%d", "n1", 7)
    assert as_text(record) == "leader_elected node=n1 term=7"
    assert as_json(record)["term"] == 7


def test_the_event_name_can_be_an_argument() -> None:
    record = make_record("%s node=%s peer=%s why=%r", "link_refused", "n1", "n2", "other cluster")
    assert as_json(record)["event"] == "link_refused"
    assert as_text(record) == 'link_refused node=n1 peer=n2 why="other cluster"'


@pytest.mark.parametrize(
    ("template", "args"),
    [
        ("done 100%% of %s", ("it",)),
        ("no fields at all", ()),
        ("by name %(key)s", ({"key": "value"},)),
    ],
)
def test_other_messages_are_logged_as_plain_text(template: str, args: tuple[object, ...]) -> None:
    record = make_record(template, *args)
    assert as_json(record)["message"] == record.getMessage()


def test_library_messages_are_logged_as_text() -> None:
    record = make_record("Error handling request from %s", "127.0.0.1", name=LIBRARY_LOGGER)
    fields = as_json(record)
    assert fields["message"] == "Error handling request from 127.0.0.1"
    assert fields["logger"] == LIBRARY_LOGGER


def test_an_event_cannot_overwrite_standard_fields() -> None:
    fields = as_json(make_record("odd level=%s at=%s", "x", "y"))
    assert fields["level"] == "info"
    assert fields["at"] != "y"


# Bounds and secrets.


def test_an_external_value_cannot_forge_or_flood_a_line() -> None:
    forged = (
        "x\r\n12:00:00.000 INFO coordinator.leader leader_elected node=n9\u2028\x85" + "y" * 9_999
    )
    record = make_record("turned_away who=%s", forged)
    for line in (TextFormatter().format(record), JsonFormatter().format(record)):
        assert len(line.splitlines()) == 1
        assert len(line) < 3 * VALUE_CHARACTERS_MAX


@pytest.mark.parametrize(
    "text",
    [
        "Authorization: Bearer shc_abcDEF-123_456",
        "bad header b'authorization: bearer s3cr3t-of-another-kind'",
        "basic czNjcjN0 tried",
        "token shc_abcDEF-123_456 in a path",
    ],
)
@pytest.mark.parametrize("name", [COORDINATOR_LOGGER, LIBRARY_LOGGER])
def test_no_credential_reaches_the_log(text: str, name: str) -> None:
    for record in (make_record(f"x {text}", name=name), make_record("x why=%s", text, name=name)):
        for line in (TextFormatter().format(record), JsonFormatter().format(record)):
            assert "[removed]" in line
            for secret in ("shc_abcDEF", "s3cr3t", "czNjcjN0"):
                assert secret not in line


def test_a_traceback_is_bounded_and_has_no_credentials_in_it() -> None:
    def raise_at_depth(left: int) -> None:
        if left == 0:
            raise ValueError("Bearer shc_abcDEF-123_456")
        # Alternate between two lines, because Python abbreviates a run of identical frames.
        if left % 2:
            raise_at_depth(left - 1)
        else:
            raise_at_depth(left - 1)

    try:
        raise_at_depth(300)
    except ValueError as error:
        record = make_record("request_failed route=%s", "/")
        record.exc_info = (type(error), error, error.__traceback__)
    line = JsonFormatter().format(record)
    # The traceback is cut to its limit. JSON escapes and the other fields add a little.
    assert TRACEBACK_CHARACTERS_MAX < len(line) < 1.2 * TRACEBACK_CHARACTERS_MAX
    assert "ValueError" in line
    assert "shc_abc" not in line
    first, *traceback_lines = TextFormatter().format(record).splitlines()
    assert "request_failed" in first
    # The prefix keeps a line of a traceback from passing for a log line.
    assert all(line.startswith("  | ") for line in traceback_lines)
    assert "shc_abc" not in "".join(traceback_lines)


@pytest.mark.parametrize("exc_info", [None, False])
def test_exc_info_none_or_false_adds_no_traceback(exc_info: object) -> None:
    record = make_record("request_failed route=%s", "/")
    record.exc_info = exc_info
    assert TextFormatter().format(record).endswith("request_failed route=/")
    assert "traceback" not in json.loads(JsonFormatter().format(record))


@pytest.mark.parametrize("mark", ["\u202e", "\u2066", "\u200f", "\u2028", "\ud800", "\x85", "\x1b"])
def test_an_external_key_cannot_reverse_or_break_a_line(mark: str) -> None:
    """Direction marks, line separators, surrogates and escapes are replaced by plain ASCII."""
    cleaned = clean(f"a{mark}b")
    assert cleaned.isprintable()
    assert cleaned.isascii()
    # Ordinary non-ASCII letters are kept.
    assert clean("\u043a\u043b\u044e\u0447 \u00e9") == "\u043a\u043b\u044e\u0447 \u00e9"


def test_json_lines_have_a_space_after_colons_and_commas_so_that_searches_match() -> None:
    line = JsonFormatter().format(
        make_record("failed key=%s ok=%s", "é", False, level=logging.ERROR)
    )
    standard_fields = f'"level": "error", "logger": "{COORDINATOR_LOGGER}", "event": "failed"'
    assert f'{standard_fields}, "key": "é", "ok": false' in line


def test_any_number_gives_valid_json() -> None:
    fields = as_json(make_record("seen big=%d a=%f b=%f", 10**30, float("nan"), float("inf")))
    assert (fields["big"], fields["a"], fields["b"]) == (10**30, None, None)
    assert fields["message"].endswith("a=nan b=inf")


def test_a_lone_surrogate_in_a_traceback_is_escaped() -> None:
    record = make_record("failed")
    record.exc_info = (ValueError, ValueError("bad \udcff"), None)
    assert as_json(record)["traceback"] == "ValueError: bad \\udcff"
