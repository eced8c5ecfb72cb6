"""Log lines are structured, bounded, rate-limited and free of secrets.

The coordinator logs *events* with templates such as "leader_elected node=%s". The formatters take
the event name and the fields from the template, and write them as text or JSON. Messages of other
forms, or from libraries, stay plain text. The rate limiter passes `LINES_MAX` lines per template in
each `WINDOW_S`, and the next line reports the number dropped as `left_out`.
"""

import asyncio
import contextlib
import json
import logging
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from coordinator.logs import REQUEST_ID, TRACE_ID
from coordinator.logs.context import ContextFilter
from coordinator.logs.fields import VALUE_CHARACTERS_MAX, clean, parse_record
from coordinator.logs.formatters import JsonFormatter, TextFormatter
from coordinator.logs.rate_limit import (
    COUNTED,
    LINES_MAX,
    TEMPLATES_MAX,
    WINDOW_S,
    LimitedLogger,
    LogRateLimiter,
)
from tests.api.nodes import cluster_settings, running_nodes
from tests.waiting import until

OWN_LOGGER = "coordinator.leader"
NAMESPACE_SETTINGS = """
[namespaces.orders]
kind = "open"
policy = { lease_ttl_s = 1.0, heartbeat_interval_s = 0.5 }
"""
"""A namespace whose claim window closes soon, so that the leader logs a decision."""


def record(template: str, *args: Any, name: str = OWN_LOGGER, level: int = logging.INFO) -> Any:
    return logging.LogRecord(name, level, "file.py", 1, template, args, None)


def as_json(log_record: logging.LogRecord) -> dict[str, Any]:
    line = JsonFormatter().format(log_record)
    assert "\n" not in line
    fields: dict[str, Any] = json.loads(line)
    return fields


def as_text(log_record: logging.LogRecord) -> str:
    """The text line without its time, level and logger name."""
    return TextFormatter().format(log_record).partition(f"{log_record.name} ")[2]


# Events.


def test_arguments_become_fields_despite_spaces_and_symbols() -> None:
    log_record = record(
        "shard_parked key=%s why=%r count=%d gap_s=%.2f", 'a b="c"', "it's \n off", 3, 0.125
    )
    fields = as_json(log_record)
    assert fields["event"] == "shard_parked"
    assert fields["key"] == 'a b="c"'
    assert fields["why"] == "it's \\x0a off"
    assert (fields["count"], fields["gap_s"]) == (3, 0.12)
    assert as_text(log_record) == (
        'shard_parked key="a b=\\"c\\"" why="it\'s \\\\x0a off" count=3 gap_s=0.12'
    )


def test_plain_values_stay_plain_in_text() -> None:
    log_record = record("leader_elected node=%s term=%d", "n1", 7)
    assert as_text(log_record) == "leader_elected node=n1 term=7"
    assert as_json(log_record)["term"] == 7


def test_the_event_name_can_be_an_argument() -> None:
    log_record = record("%s node=%s peer=%s why=%r", "link_refused", "n1", "n2", "other cluster")
    assert as_json(log_record)["event"] == "link_refused"
    assert as_text(log_record) == 'link_refused node=n1 peer=n2 why="other cluster"'


@pytest.mark.parametrize(
    ("template", "args"),
    [
        ("done 100%% of %s", ("it",)),
        ("no fields at all", ()),
        ("by name %(key)s", ({"key": "value"},)),
    ],
)
def test_other_messages_are_logged_as_plain_text(template: str, args: tuple[object, ...]) -> None:
    log_record = record(template, *args)
    assert as_json(log_record)["message"] == log_record.getMessage()


def test_library_messages_are_logged_as_text() -> None:
    log_record = record("Error handling request from %s", "127.0.0.1", name="aiohttp.server")
    fields = as_json(log_record)
    assert fields["message"] == "Error handling request from 127.0.0.1"
    assert fields["logger"] == "aiohttp.server"


def test_an_event_cannot_overwrite_standard_fields() -> None:
    fields = as_json(record("odd level=%s at=%s", "x", "y"))
    assert fields["level"] == "info"
    assert fields["at"] != "y"


# Bounds and secrets.


def test_an_external_value_cannot_forge_or_flood_a_line() -> None:
    forged = (
        "x\r\n12:00:00.000 INFO coordinator.leader leader_elected node=n9\u2028\x85" + "y" * 9_999
    )
    log_record = record("turned_away who=%s", forged)
    for line in (TextFormatter().format(log_record), JsonFormatter().format(log_record)):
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
@pytest.mark.parametrize("name", [OWN_LOGGER, "aiohttp.server"])
def test_no_credential_reaches_the_log(text: str, name: str) -> None:
    for log_record in (record(f"x {text}", name=name), record("x why=%s", text, name=name)):
        for line in (TextFormatter().format(log_record), JsonFormatter().format(log_record)):
            assert "[removed]" in line
            for secret in ("shc_abcDEF", "s3cr3t", "czNjcjN0"):
                assert secret not in line


def test_a_traceback_is_bounded_and_has_no_credentials_in_it() -> None:
    def raise_at_depth(left: int) -> None:
        if left == 0:
            raise ValueError("Bearer shc_abcDEF-123_456")
        with contextlib.suppress(KeyError):
            raise_at_depth(left - 1)

    try:
        raise_at_depth(300)
    except ValueError as error:
        log_record = record("request_failed route=%s", "/")
        log_record.exc_info = (type(error), error, error.__traceback__)
    line = JsonFormatter().format(log_record)
    assert len(line) < 40_000
    assert "ValueError" in line
    assert "shc_abc" not in line
    first, *traceback_lines = TextFormatter().format(log_record).splitlines()
    assert "request_failed" in first
    # The prefix keeps a line of a traceback from passing for a log line.
    assert all(line.startswith("  | ") for line in traceback_lines)
    assert "shc_abc" not in "".join(traceback_lines)


@pytest.mark.parametrize("exc_info", [None, False])
def test_exc_info_none_or_false_adds_no_traceback(exc_info: object) -> None:
    log_record = record("request_failed route=%s", "/")
    log_record.exc_info = exc_info
    assert TextFormatter().format(log_record).endswith("request_failed route=/")
    assert "traceback" not in json.loads(JsonFormatter().format(log_record))


# Rate limiting.


class FakeClock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def test_a_repeated_event_is_rate_limited_and_counted() -> None:
    clock = FakeClock()
    limiter = LogRateLimiter(clock)
    written = [
        limiter.filter(record("link_down node=%s peer=%s", "n1", f"n{number}"))
        for number in range(LINES_MAX + 50)
    ]
    assert sum(written) == LINES_MAX
    assert limiter.filter(record("another node=%s", "n1")), "each template has its own limit"
    assert limiter.lines == Counter(info=LINES_MAX + 1, left_out=50)
    assert limiter.lines.keys() == set(COUNTED), "each counter exists before its first event"
    clock.now = WINDOW_S
    first = record("link_down node=%s peer=%s", "n1", "n2")
    assert limiter.filter(first)
    assert parse_record(first).text == "link_down node=n1 peer=n2 left_out=50"
    assert as_json(first)["left_out"] == 50
    second = record("link_down node=%s peer=%s", "n1", "n2")
    assert limiter.filter(second)
    assert "left_out" not in parse_record(second).text


@pytest.mark.parametrize("sentence", ["100% full", "plain", "%s"])
def test_suppressed_plain_messages_are_counted_too(sentence: str) -> None:
    clock = FakeClock()
    limiter = LogRateLimiter(clock)
    for _ in range(LINES_MAX + 1):
        limiter.filter(record(sentence, name="aiohttp.server"))
    clock.now = WINDOW_S
    log_record = record(sentence, name="aiohttp.server")
    assert limiter.filter(log_record)
    assert log_record.getMessage() == f"{sentence} left_out=1"


def test_a_limited_logger_builds_no_record_over_the_limit_and_counts_it(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = FakeClock()
    limiter = LogRateLimiter(clock)
    log = LimitedLogger("coordinator.limited", limiter)
    built: list[logging.LogRecord] = []
    # The first filter collects every record that is built, and passes it on to the limiter.
    monkeypatch.setattr(
        log.logger, "filters", [lambda log_record: not built.append(log_record), limiter]
    )
    caplog.set_level(logging.INFO, log.logger.name)
    for number in range(LINES_MAX + 50):
        log.info("order by=%s", number)
    assert len(built) == LINES_MAX
    assert limiter.lines == Counter(info=LINES_MAX, left_out=50)
    clock.now = WINDOW_S
    log.info("order by=%s", "boss")
    assert built[-1].getMessage() == "order by=boss left_out=50"


def test_a_message_with_named_arguments_gets_no_left_out_count() -> None:
    clock = FakeClock()
    limiter = LogRateLimiter(clock)
    for _ in range(LINES_MAX + 1):
        limiter.filter(record("%(key)s", {"key": "value"}, name="aiohttp.server"))
    clock.now = WINDOW_S
    log_record = record("%(key)s", {"key": "value"}, name="aiohttp.server")
    assert limiter.filter(log_record)
    assert log_record.getMessage() == "value"


def test_memory_for_distinct_messages_is_bounded() -> None:
    limiter = LogRateLimiter(FakeClock())
    for number in range(3 * TEMPLATES_MAX):
        limiter.filter(record(f"sentence {number}", name="aiohttp.server"))
    assert len(limiter._windows) == TEMPLATES_MAX


# Context.


@pytest.fixture
def in_request() -> Iterator[None]:
    ids = REQUEST_ID.set("r-1"), TRACE_ID.set("4bf92f3577b34da6a3ce929d0e0e4736")
    yield
    REQUEST_ID.reset(ids[0])
    TRACE_ID.reset(ids[1])


@pytest.mark.usefixtures("in_request")
def test_every_line_of_a_request_has_its_request_and_trace_ids() -> None:
    log_record = record("executor_joined executor=%s", "e1")
    assert ContextFilter(lambda: {"node": "n1", "term": 3, "revision": 9}).filter(log_record)
    fields = as_json(log_record)
    assert (fields["request_id"], fields["node"], fields["term"], fields["revision"]) == (
        "r-1",
        "n1",
        3,
        9,
    )
    assert fields["trace_id"] == "4bf92f3577b34da6a3ce929d0e0e4736"
    assert as_text(log_record).startswith(
        "executor_joined executor=e1 request_id=r-1 trace_id=4bf9"
    )


@pytest.mark.usefixtures("in_request")
def test_the_request_id_is_not_duplicated() -> None:
    log_record = record("request_failed request_id=%s route=%s", "r-1", "/")
    ContextFilter().filter(log_record)
    assert as_text(log_record).count("r-1") == 1


async def test_tasks_started_by_a_handler_inherit_its_request_id() -> None:
    lines: list[dict[str, Any]] = []

    async def commit() -> None:
        log_record = record("decided")
        ContextFilter().filter(log_record)
        lines.append(as_json(log_record))

    REQUEST_ID.set("r-2")
    await asyncio.get_running_loop().create_task(commit())
    assert lines[0]["request_id"] == "r-2"


async def test_a_leaders_decisions_have_no_request_id(caplog: pytest.LogCaptureFixture) -> None:
    """The ID of a request that caused the election must not appear in the term's logs."""
    caplog.handler.addFilter(ContextFilter())
    caplog.set_level(logging.INFO, "coordinator.leader")
    in_request = REQUEST_ID.set("r-of-long-ago")
    try:
        async with running_nodes(*cluster_settings(extra_toml=NAMESPACE_SETTINGS)):
            await until(lambda: any("decided" in record.getMessage() for record in caplog.records))
    finally:
        REQUEST_ID.reset(in_request)
    decided = [record for record in caplog.records if "decided" in record.getMessage()]
    assert all("request_id" not in as_json(log_record) for log_record in decided)


def test_the_context_callback_may_log_itself() -> None:
    context_filter = ContextFilter(lambda: {"nested": context_filter.filter(record("inner"))})
    log_record = record("outer")
    assert context_filter.filter(log_record)
    assert as_json(log_record)["nested"] is True


@pytest.mark.parametrize("mark", ["\u202e", "\u2066", "\u200f", "\u2028", "\ud800", "\x85", "\x1b"])
def test_an_external_key_cannot_reverse_or_break_a_line(mark: str) -> None:
    """Direction marks, line separators, surrogates and escapes are replaced by plain ASCII."""
    cleaned = clean(f"a{mark}b")
    assert cleaned.isprintable()
    assert cleaned.encode("ascii")
    # Ordinary non-ASCII letters are kept.
    assert clean("\u043a\u043b\u044e\u0447 \u00e9") == "\u043a\u043b\u044e\u0447 \u00e9"


def test_json_lines_have_a_space_after_colons_and_commas_so_that_searches_match() -> None:
    line = JsonFormatter().format(record("failed key=%s ok=%s", "é", False, level=logging.ERROR))
    assert (
        f'"level": "error", "logger": "{OWN_LOGGER}", "event": "failed", "key": "é", "ok": false'
        in line
    )


def test_any_number_gives_valid_json() -> None:
    fields = as_json(record("seen big=%d a=%f b=%f", 10**30, float("nan"), float("inf")))
    assert (fields["big"], fields["a"], fields["b"]) == (10**30, None, None)
    assert fields["message"].endswith("a=nan b=inf")


def test_a_lone_surrogate_in_a_traceback_is_escaped() -> None:
    log_record = record("failed")
    log_record.exc_info = (ValueError, ValueError("bad \udcff"), None)
    assert as_json(log_record)["traceback"] == "ValueError: bad \\udcff"
