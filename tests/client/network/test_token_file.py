"""`TokenFile` reloads a client's bearer token while it runs, and survives a bad replacement.

`current()` returns the token to send. If the nodes reject a new token, the last accepted one is
used for `RETRY_REJECTED_S`.
"""

import pytest

from shard_coordinator.network.token_file import (
    CHECK_INTERVAL_S,
    RETRY_REJECTED_S,
    TokenFile,
    TokenFileError,
)
from tests.client.handles import ManualClock


def write_token(path, text):
    path.write_text(text + "\n")
    path.chmod(0o600)


@pytest.fixture
def path(tmp_path):
    """A file with the token "first"."""
    write_token(tmp_path / "token", "first")
    return tmp_path / "token"


def test_the_file_is_checked_once_a_second(path):
    clock = ManualClock()
    token_file = TokenFile(path, monotonic=clock)
    write_token(path, "second one")
    assert token_file.current() == "first"
    clock.now += CHECK_INTERVAL_S
    assert token_file.current() == "second one"


def test_an_unusable_file_keeps_the_previous_token_and_warns_once(path, caplog):
    clock = ManualClock()
    token_file = TokenFile(path, monotonic=clock)
    path.unlink()
    for _ in range(5):
        clock.now += CHECK_INTERVAL_S
        assert token_file.current() == "first"
    # "token_kept" is the warning that the previous token stays in use.
    assert caplog.text.count("token_kept") == 1
    write_token(path, "third")
    clock.now += CHECK_INTERVAL_S
    assert token_file.current() == "third"


@pytest.mark.parametrize("mode", [0o620, 0o602, 0o666])
def test_a_file_that_others_can_change_is_refused(path, mode):
    path.chmod(mode)
    with pytest.raises(TokenFileError, match=f"mode {mode:04o}"):
        TokenFile(path)


@pytest.mark.parametrize("mode", [0o640, 0o644, 0o444])
def test_the_modes_of_mounted_secrets_are_accepted(path, mode):
    path.chmod(mode)
    assert TokenFile(path).current() == "first"


@pytest.mark.parametrize("text", ["", "  ", "a\nb", "a\x07", "secret-ü", "x" * 5000])
def test_a_file_without_a_token_is_rejected_without_echoing_it(path, text):
    write_token(path, text)
    with pytest.raises(TokenFileError, match="must contain one line") as raised:
        TokenFile(path)
    assert "secret" not in str(raised.value)


def test_a_missing_file_is_an_error(tmp_path):
    with pytest.raises(TokenFileError, match="No such file"):
        TokenFile(tmp_path / "none")


def test_the_token_is_not_in_the_repr(path):
    assert "first" not in repr(TokenFile(path))


def test_a_byte_order_mark_is_not_part_of_the_token(path):
    path.write_bytes(b"\xef\xbb\xbfsecret\r\n")
    assert TokenFile(path).current() == "secret"


def record_response(token_file, token, *, status):
    """Report the status that a request with this token got, and return what the client must do."""
    return "retry" if token_file.should_repeat(token, status) else "done"


@pytest.mark.parametrize("rejection", [401, 403, 429])
def test_the_last_accepted_token_replaces_rejected_ones_until_one_is_accepted(path, rejection):
    clock = ManualClock()
    token_file = TokenFile(path, monotonic=clock)
    assert record_response(token_file, "first", status=200) == "done"
    # The file gets garbage from a template, and then a token that the nodes do not know yet.
    for new_token in ("<no value>", "second"):
        write_token(path, new_token)
        clock.now += CHECK_INTERVAL_S
        assert token_file.current() == new_token
        # Two concurrent requests are rejected, and both are retried with the accepted token.
        assert record_response(token_file, new_token, status=rejection) == "retry"
        assert record_response(token_file, new_token, status=rejection) == "retry"
        assert token_file.current() == "first"
        assert record_response(token_file, "first", status=200) == "done"
    # Later the file's token is tried again, and this time the nodes know it.
    clock.now += RETRY_REJECTED_S
    assert token_file.current() == "second"
    assert record_response(token_file, "second", status=200) == "done"
    # For a token that was accepted, 429 is only a rate limit.
    assert record_response(token_file, "second", status=429) == "done"
    assert token_file.current() == "second"


def test_a_revoked_previous_token_is_forgotten(path):
    token_file = TokenFile(path, monotonic=ManualClock())
    assert record_response(token_file, "first", status=200) == "done"
    write_token(path, "second")
    # A rejection reloads the file at once, without waiting for the next check.
    assert record_response(token_file, "first", status=401) == "retry"
    assert token_file.current() == "second"
    assert record_response(token_file, "second", status=401) == "done"  # no fallback to "first"
