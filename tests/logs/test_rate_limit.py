"""The log's rate limiter passes `LINES_MAX` lines per message template in each `WINDOW_S`.

The next line that passes reports the number dropped as `left_out`. `limiter.lines` counts the lines
that passed by level, and those that were dropped.

`make_record` builds a record of the product's own logger, unless it is given `LIBRARY_LOGGER`,
which is aiohttp's. `limiter.filter` returns whether a record passes.
"""

import logging
from collections import Counter

import pytest

from coordinator.logs.fields import parse_record
from coordinator.logs.rate_limit import (
    COUNTED,
    LINES_MAX,
    TEMPLATES_MAX,
    WINDOW_S,
    LimitedLogger,
    LogRateLimiter,
)
from tests.logs.records import LIBRARY_LOGGER, as_json, make_record


class FakeClock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def test_a_repeated_event_is_rate_limited_and_counted() -> None:
    clock = FakeClock()
    limiter = LogRateLimiter(clock)
    written = [
        limiter.filter(make_record("link_down node=%s peer=%s", "n1", f"n{number}"))
        for number in range(LINES_MAX + 50)
    ]
    assert sum(written) == LINES_MAX
    assert limiter.filter(make_record("another node=%s", "n1")), "each template has its own limit"
    assert limiter.lines == Counter(info=LINES_MAX + 1, left_out=50)
    # `COUNTED` names every counter. Those that are still at zero exist too, for the metrics.
    assert limiter.lines.keys() == set(COUNTED)
    clock.now = WINDOW_S
    first = make_record("link_down node=%s peer=%s", "n1", "n2")
    assert limiter.filter(first)
    assert parse_record(first).text == "link_down node=n1 peer=n2 left_out=50"
    assert as_json(first)["left_out"] == 50
    second = make_record("link_down node=%s peer=%s", "n1", "n2")
    assert limiter.filter(second)
    assert "left_out" not in parse_record(second).text


@pytest.mark.parametrize("message", ["100% full", "plain", "%s"])
def test_suppressed_plain_messages_are_counted_too(message: str) -> None:
    clock = FakeClock()
    limiter = LogRateLimiter(clock)
    for _ in range(LINES_MAX + 1):
        limiter.filter(make_record(message, name=LIBRARY_LOGGER))
    clock.now = WINDOW_S
    record = make_record(message, name=LIBRARY_LOGGER)
    assert limiter.filter(record)
    assert record.getMessage() == f"{message} left_out=1"


def test_a_limited_logger_builds_no_record_over_the_limit_and_counts_it(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`LimitedLogger` asks the limiter first, to save the cost of a record that it would drop."""
    clock = FakeClock()
    limiter = LogRateLimiter(clock)
    log = LimitedLogger("coordinator.limited", limiter)
    built: list[logging.LogRecord] = []

    def collect(record: logging.LogRecord) -> bool:
        built.append(record)
        return True

    monkeypatch.setattr(log.logger, "filters", [collect, limiter])
    caplog.set_level(logging.INFO, log.logger.name)
    for number in range(LINES_MAX + 50):
        log.info("drained by=%s", number)
    assert len(built) == LINES_MAX
    assert limiter.lines == Counter(info=LINES_MAX, left_out=50)
    clock.now = WINDOW_S
    log.info("drained by=%s", "alice")
    assert built[-1].getMessage() == "drained by=alice left_out=50"


def test_a_message_with_named_arguments_gets_no_left_out_count() -> None:
    """The count is a positional argument, which cannot be added to a mapping of arguments."""
    clock = FakeClock()
    limiter = LogRateLimiter(clock)
    for _ in range(LINES_MAX + 1):
        limiter.filter(make_record("%(key)s", {"key": "value"}, name=LIBRARY_LOGGER))
    clock.now = WINDOW_S
    record = make_record("%(key)s", {"key": "value"}, name=LIBRARY_LOGGER)
    assert limiter.filter(record)
    assert record.getMessage() == "value"


def test_memory_for_distinct_messages_is_bounded() -> None:
    limiter = LogRateLimiter(FakeClock())
    for number in range(3 * TEMPLATES_MAX):
        limiter.filter(make_record(f"message {number}", name=LIBRARY_LOGGER))
    assert len(limiter._windows) == TEMPLATES_MAX
