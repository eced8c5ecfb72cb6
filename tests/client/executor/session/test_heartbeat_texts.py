"""The notices and warnings that share one field of a heartbeat."""

from shard_coordinator.executor.session.heartbeat_body import join_texts


def test_texts_that_fit_are_only_redacted():
    assert join_texts(["", "one", "password=x"]) == "one; password=***"
    assert join_texts(["", ""]) == ""


def test_long_texts_hide_no_other():
    text = join_texts(["first " * 60, "the loop was blocked", "last " * 60])
    first, second, last = text.split("; ")
    assert (len(text), second, len(first)) == (256, "the loop was blocked", len(last))
