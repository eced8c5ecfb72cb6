"""Reads a bearer token from a file and reloads it when the file changes.

If the file becomes unusable or the nodes reject its new token, the previous token stays in use and
a warning is logged. The token never appears in a log, error or `repr`.
"""

import logging
import math
import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.parsing.values import (
    expand_home,
)
from shard_coordinator._support.secret_values import Secret, SecretBytes

_log: Final = logging.getLogger("shard_coordinator.token_file")

CHECK_INTERVAL_S: Final = 1.0  # one `stat` call per second
RETRY_REJECTED_S: Final = 10.0  # how long the previous token replaces a rejected one
BYTES_MAX: Final = 4096
_UNAUTHORIZED: Final = 401
# These count against a token only until it was accepted once. 429 replaces 401 after many failures.
_DOUBTFUL: Final = frozenset({403, 429})
# Others must not be able to replace the token. They may read it, because Kubernetes mounts secrets
# with mode 0644 and Docker with 0444.
_FORBIDDEN: Final = stat.S_IWGRP | stat.S_IWOTH


class TokenFileError(ValueError):
    """The token file is unreadable, has unsafe permissions or contains no valid token."""


class TokenFile:
    """A reloading token file. The constructor raises `TokenFileError` if it is unusable."""

    def __init__(
        self, path: str | os.PathLike[str], *, monotonic: Callable[[], float] = lease_now_s
    ) -> None:
        self._path: Final = Path(expand_home(path))
        self._monotonic: Final = monotonic
        self._token = _read(self._path)
        self._stamp = _stamp(self._path)
        self._checked_at = monotonic()
        self._was_accepted = False
        self._previous: str | None = None  # the last accepted token before the file's current one
        self._use_previous_until = -math.inf

    def __repr__(self) -> str:
        return f"TokenFile({str(self._path)!r})"

    def current(self) -> str:
        """Return the token, checking the file for changes at most once per second."""
        now = self._monotonic()
        if now - self._checked_at >= CHECK_INTERVAL_S:
            self._checked_at = now
            if _stamp(self._path) != self._stamp:
                self.renew()
        if self._previous is not None and now < self._use_previous_until:
            return self._previous
        return self._token

    def should_repeat(self, token: str | None, status: int) -> bool:
        """Record the response to a request with `token`. Return whether to try another token."""
        if status != _UNAUTHORIZED and status not in _DOUBTFUL:
            self._was_accepted |= token == self._token and status < 500
            return False
        if status in _DOUBTFUL and token == self._token and self._was_accepted:
            return False
        self.renew()
        if token == self._previous:
            self._use_previous_until = -math.inf
            if status == _UNAUTHORIZED:
                self._previous = None
        elif token == self._token and self._previous is not None:
            if self.current() == token:
                _log.warning("token_kept why=the token in %s is not accepted", self._path)
            self._use_previous_until = self._monotonic() + RETRY_REJECTED_S
        return self.current() != token

    def renew(self) -> bool:
        """Reload the file and return whether the token changed."""
        self._stamp = _stamp(self._path)
        previous = self._token
        try:
            self._token = _read(self._path)
        except TokenFileError as error:
            _log.warning("token_kept why=%s", error)
        if self._token == previous:
            return False
        if self._was_accepted:
            self._previous = previous
        if self._previous == self._token:
            self._previous = None
        self._was_accepted, self._use_previous_until = False, -math.inf
        return True


def _read(path: Path) -> str:
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            data = SecretBytes(file.read(BYTES_MAX + 1))
    except OSError as error:
        raise TokenFileError(f"the token file {path} cannot be read: {error.strerror}") from None
    if os.name == "posix" and mode & _FORBIDDEN:
        raise TokenFileError(
            f"the token file {path} has unsafe permissions (mode {mode:04o}); run: chmod 600 {path}"
        )
    token = Secret(data.decode("utf-8-sig", "replace").strip())
    # The token must be a valid header value. Do not put the file's content in the error.
    if len(data) > BYTES_MAX or not token or not token.isascii() or not token.isprintable():
        raise TokenFileError(
            f"the token file {path} must contain one line of printable ASCII,"
            f" at most {BYTES_MAX} bytes"
        )
    return token


def _stamp(path: Path) -> object:
    try:
        info = path.stat()
    except OSError:
        return None
    return info.st_mtime_ns, info.st_size, info.st_ino, info.st_mode
