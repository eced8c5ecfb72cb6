"""Under systemd, each log line begins with its priority, so that `journalctl -p err` finds it."""

import logging
import os

import pytest

from coordinator.logs import set_up_logs


@pytest.mark.parametrize("log_format", ["text", "json"])
@pytest.mark.parametrize("is_journal", [True, False])
def test_lines_have_a_priority_only_in_the_journal(tmp_path, monkeypatch, log_format, is_journal):
    root, log = logging.getLogger(), logging.getLogger("coordinator.test")
    monkeypatch.setattr(root, "handlers", [])
    level = root.level
    with (tmp_path / "stderr").open("w") as stderr:
        monkeypatch.setattr("sys.stderr", stderr)
        stream = os.fstat(stderr.fileno()) if is_journal else tmp_path.stat()
        monkeypatch.setenv("JOURNAL_STREAM", f"{stream.st_dev}:{stream.st_ino}")
        set_up_logs("debug", log_format)
        try:
            for number in (logging.DEBUG, logging.INFO, logging.WARNING, logging.CRITICAL):
                log.log(number, "journal_tested")
            log.error("journal_test_failed", exc_info=ValueError("one\ntwo"))
            root.handlers[0].flush()
        finally:
            root.setLevel(level)
    starts = [line[:3] for line in (tmp_path / "stderr").read_text().splitlines()]
    errors = ["<3>"] * (3 if log_format == "text" else 1)
    expected = ["<7>", "<6>", "<4>", "<2>", *errors] if is_journal else []
    assert [start for start in starts if start.startswith("<")] == expected
    assert len(starts) == 4 + len(errors)
